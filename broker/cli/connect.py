"""What the commands that talk to a broker have in common."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

import click

from broker.cli.client import PrivateClient
from broker.config.broker_config import ConfigError, parse_address
from wire.errors import KafkaError

Client = TypeVar("Client", bound=PrivateClient)
Answer = TypeVar("Answer")

DEFAULT_PORT = 9092

server_option = click.option(
    "-b",
    "--bootstrap-server",
    metavar="HOST:PORT,...",
    envvar="SEALOG_BOOTSTRAP_SERVER",
    default=f"127.0.0.1:{DEFAULT_PORT}",
    show_default=True,
    show_envvar=True,
    help="One or more nodes of the cluster.",
)


def split_servers(servers: str) -> list[str]:
    """Turn a comma-separated list into HOST:PORT addresses. A host without a port gets Kafka's default.

    Raises:
        click.BadParameter: An entry is not an address.
    """
    addresses = [
        one if ":" in one.rpartition("]")[2] else f"{one}:{DEFAULT_PORT}"
        for one in map(str.strip, servers.split(","))
    ]
    try:
        for address in addresses:
            parse_address(address)
    except ConfigError as error:
        raise click.BadParameter(str(error), param_hint="--bootstrap-server") from error
    return addresses


PAUSE_S = 0.3


def ask(
    client_type: type[Client], server: str, call: Callable[[Client], Answer], *, patience_s: float = 0.0
) -> Answer:
    """One call; what goes wrong is said as a command says it.

    With `patience_s` a connection that the broker closes is tried again for so long, for calls that may be repeated:
    a node of a cluster closes it while it knows no leader, and when the leader changes.
    """
    until = time.monotonic() + patience_s
    while True:
        try:
            with client_type(server) as client:
                return call(client)
        except KafkaError as error:
            raise click.ClickException(str(error)) from error
        except (OSError, ValueError) as error:
            closed = isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError)
            if not closed or time.monotonic() >= until:
                raise click.ClickException(f"{server}: {error}") from error
        time.sleep(PAUSE_S)
