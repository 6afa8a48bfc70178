"""Connection options and error handling for the commands that talk to a broker."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import TypeVar

import click

from broker.cli.client import PrivateClient
from broker.cli.diagnosis import connection_hint
from broker.config.broker_config import ConfigError, parse_address
from wire.client import PLAINTEXT, AuthenticationError, ClientSecurity, read_properties
from wire.errors import KafkaError

Client = TypeVar("Client", bound=PrivateClient)
Answer = TypeVar("Answer")
Command = TypeVar("Command", bound=Callable[..., object])

DEFAULT_PORT = 9092


class Unreachable(click.ClickException):
    """No node answered. Click exits with 1 for other errors, and with 2 for usage errors."""

    exit_code = 3


_bootstrap_option = click.option(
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


_SECURITY = "sealog.security"


def _load_command_config(context: click.Context, _: click.Parameter, path: str | None) -> None:
    if path is not None:
        try:
            context.meta[_SECURITY] = ClientSecurity.from_properties(read_properties(path))
        except (OSError, ValueError) as error:
            raise click.BadParameter(f"{path}: {error}") from error


command_config_option = click.option(
    "--command-config",
    metavar="FILE",
    envvar="SEALOG_COMMAND_CONFIG",
    show_envvar=True,
    expose_value=False,
    callback=_load_command_config,
    help="TLS and SASL settings: a properties file for Kafka's Java client or for librdkafka.",
)


def server_option(command: Command) -> Command:
    """Add the options that say how to reach the cluster."""
    return _bootstrap_option(command_config_option(command))


def client_security() -> ClientSecurity:
    """The settings from the running command's `--command-config`."""
    context = click.get_current_context(silent=True)
    security: ClientSecurity = context.meta.get(_SECURITY, PLAINTEXT) if context is not None else PLAINTEXT
    return security


PAUSE_S = 0.3


def _connect(client_type: type[Client], servers: str) -> Client:
    """Connect to the first of the servers that accepts. Raises the last one's OSError if none does."""
    *others, last = split_servers(servers)
    for address in others:
        with contextlib.suppress(OSError):
            return client_type(address, security=client_security())
    return client_type(last, security=client_security())


def ask(
    client_type: type[Client], server: str, call: Callable[[Client], Answer], *, retry_s: float = 0.0
) -> Answer:
    """Make one call, and convert failures to `click.ClickException`.

    If the broker closes the connection, the call is retried for `retry_s` seconds, so it must be idempotent. A
    cluster node closes connections while it knows no controller, and when the controller changes.
    """
    until = time.monotonic() + retry_s
    while True:
        try:
            with _connect(client_type, server) as client:
                return call(client)
        except (KafkaError, AuthenticationError) as error:
            raise click.ClickException(str(error)) from error
        except (OSError, ValueError) as error:
            closed = isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError)
            if not closed or time.monotonic() >= until:
                hint = connection_hint(split_servers(server), client_security()) if closed else ""
                raise Unreachable(f"{server}: {error}{hint}") from error
        time.sleep(PAUSE_S)
