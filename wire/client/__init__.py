"""A blocking client connection with TLS and SASL, shared by the `sealog` command and the Spark connector."""

from wire.client.connection import Connection
from wire.client.properties import read_properties
from wire.client.settings import PLAINTEXT, AuthenticationError, ClientSecurity

__all__ = ("PLAINTEXT", "AuthenticationError", "ClientSecurity", "Connection", "read_properties")
