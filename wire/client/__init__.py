"""The Kafka client of the `sealog` command, the console and the Spark connector.

`routing.Client` finds the node for each request and retries. `Connection` is one connection with TLS and SASL.
"""

from wire.client.connection import Connection
from wire.client.properties import read_properties
from wire.client.settings import PLAINTEXT, AuthenticationError, ClientSecurity

__all__ = ("PLAINTEXT", "AuthenticationError", "ClientSecurity", "Connection", "read_properties")
