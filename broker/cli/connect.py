"""Connection options and error handling for the commands that talk to a broker."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Any, Final

import click

from broker.cli.diagnosis import connection_hint
from broker.security.audit import COMMAND_CLIENT_ID
from wire.addresses import split_address
from wire.client import PLAINTEXT, AuthenticationError, ClientSecurity, read_properties
from wire.client.routing import Client, Unavailable
from wire.client.tcp import TcpTransport
from wire.errors import ErrorCode, KafkaError

RETRY_S: Final = 10.0
"""Enough for an election. A node closes connections while it knows no controller, and when the controller changes."""
DEFAULT_PORT = 9092
DEFAULT_SERVER = f"127.0.0.1:{DEFAULT_PORT}"


class Unreachable(click.ClickException):
    """No node answered. Click exits with 1 for other errors, and with 2 for usage errors."""

    exit_code = 3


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
            split_address(address)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--bootstrap-server") from error
    return addresses


def _load_command_config(
    _context: click.Context, _option: click.Parameter, path: str | None
) -> tuple[ClientSecurity, str]:
    """Return the file's security settings, and its `bootstrap.servers` or else the default address."""
    if path is None:
        return PLAINTEXT, DEFAULT_SERVER
    try:
        properties = read_properties(path)
        return ClientSecurity.from_properties(properties), properties.get(
            "bootstrap.servers"
        ) or DEFAULT_SERVER
    except (OSError, ValueError) as error:
        raise click.BadParameter(f"{path}: {error}") from error


def error_text(code: ErrorCode, message: str | None) -> str:
    """How a command reports that the cluster refused."""
    return f"{message} ({code.name.upper()})" if message else code.name.upper()


def admin_command(operation: Callable[..., Awaitable[int | None]]) -> Callable[..., None]:
    """Turn `async def operation(client, **options)` into a Click callback with the connection options.

    The operation may return an exit code.
    """

    @click.option(
        "-b",
        "--bootstrap-server",
        metavar="HOST:PORT,...",
        envvar="SEALOG_BOOTSTRAP_SERVER",
        show_envvar=True,
        help=f"One or more nodes of the cluster. Default: bootstrap.servers in --command-config, or {DEFAULT_SERVER}.",
    )
    @click.option(
        "--command-config",
        metavar="FILE",
        envvar="SEALOG_COMMAND_CONFIG",
        show_envvar=True,
        callback=_load_command_config,
        help="TLS and SASL settings: a properties file for Kafka's Java client or for librdkafka.",
    )
    @functools.wraps(operation)
    def run(bootstrap_server: str | None, command_config: tuple[ClientSecurity, str], **options: Any) -> None:
        security, default_servers = command_config
        servers = split_servers(bootstrap_server or default_servers)
        try:
            with closing(TcpTransport(security)) as transport, asyncio.Runner() as runner:
                running = operation(
                    Client(transport, servers, client_id=COMMAND_CLIENT_ID, retry_s=RETRY_S), **options
                )
                # `runner.run` turns Ctrl-C into a cancellation, which a command that reads the terminal never sees.
                exit_code = runner.get_loop().run_until_complete(running)
        except KafkaError as error:
            raise click.ClickException(error_text(error.code, error.message)) from error
        except AuthenticationError as error:
            raise click.ClickException(str(error)) from error
        except Unavailable as error:
            hint = connection_hint(servers, security)
            raise Unreachable(f"cannot reach the cluster: {error}{hint}") from error
        click.get_current_context().exit(exit_code or 0)

    return run
