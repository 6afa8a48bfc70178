"""The options that `sealog serve` and `sealog config check` share, and the latter command."""

from __future__ import annotations

import difflib
import json
import logging
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import click
import msgspec

from broker.config.broker_config import BrokerConfig, read_settings, validated
from broker.config.security_config import HIDDEN, without_credentials
from broker.config.sources import DEFAULT, PREFIX, ConfigError, Name, Settings, variables

OTHER_VARIABLES: Final = frozenset(
    {"SEALOG_CONFIG", "SEALOG_CLUSTER_SECRET", "SEALOG_BOOTSTRAP_SERVER", "SEALOG_COMMAND_CONFIG"}
)
"""Variables that the `sealog` command reads, but that are not settings."""

SERVICE_LINK: Final = re.compile(r".*_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?)")
"""Kubernetes sets such variables in every pod, for each Service whose name starts with "sealog"."""

_SECRET_NAME: Final = re.compile(
    r"initial_users|secret|password|token|.*_(secret|password|token|key|key_base64)", re.IGNORECASE
)

_SHORTHANDS: Final = {
    "--data": ("data", "DIR", "The data directory; created if missing.  [default: sealog-data]"),
    "--listen": ("listen", "HOST:PORT", "Address to serve Kafka clients on.  [default: 127.0.0.1:9092]"),
    "--node-id": ("node_id", "INTEGER", "This node's id.  [default: 1]"),
    "--peers": (
        "peers",
        "ID@HOST:PORT,...",
        "The peer listeners of all cluster nodes, including this one.  [default: none, a single broker]",
    ),
    "--peer-listen": (
        "peer_listen",
        "HOST:PORT",
        "Address to bind the peer listener to.  [default: this node's address in --peers]",
    ),
    "--cluster-secret-file": (
        "cluster_secret_file",
        "FILE",
        "A file with the secret that all nodes share.  [default: $SEALOG_CLUSTER_SECRET]",
    ),
    "--admin-listen": (
        "admin_listen",
        "HOST:PORT|off",
        "Address of the console, metrics and health checks.  [default: 127.0.0.1:9644, or a free port]",
    ),
    "--log-format": ("logging_format", "text|json", "Format of the log.  [default: text]"),
}
"""The settings that have a flag of their own: (setting, metavar, help) by flag."""


def settings_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that configure a broker. Pass their values on to `settings_from`."""
    options = [
        click.option(
            "--config",
            "config_file",
            metavar="FILE",
            envvar="SEALOG_CONFIG",
            show_envvar=True,
            help="A TOML configuration file. SEALOG_* variables override it, and flags override both.",
        ),
        click.option(
            "--set",
            "assignments",
            metavar="NAME=VALUE",
            multiple=True,
            help="Any setting, such as limits.connections=8000. Can be repeated.",
        ),
        *(
            click.option(flag, setting, metavar=metavar, help=text)
            for flag, (setting, metavar, text) in _SHORTHANDS.items()
        ),
        click.option(
            "-v",
            "--verbose",
            is_flag=True,
            help="Log at debug level, which says why each connection was closed.",
        ),
    ]
    for option in reversed(options):
        command = option(command)
    return command


def settings_from(
    config_file: str | None, assignments: Sequence[str], verbose: bool, **shorthands: str | None
) -> tuple[BrokerConfig, Settings[BrokerConfig]]:
    """Return the configuration that the options and the environment describe, and the source of each value.

    Raises:
        click.ClickException: The configuration is invalid.
    """
    flags = [
        (setting, text, flag)
        for flag, (setting, _, _) in _SHORTHANDS.items()
        if (text := shorthands[setting]) is not None
    ]
    if verbose:
        flags.append(("logging_level", "debug", "--verbose"))
    try:
        settings = read_settings(config_file, os.environ, assignments, flags)
        return validated(settings), settings
    except ConfigError as error:
        raise click.ClickException(str(error)) from error


def ignored_variables(environment: Mapping[str, str]) -> dict[str, str | None]:
    """Return the SEALOG_* variables that have no effect, each with the variable that it resembles, if any.

    They are not errors, because other programs use the prefix too.
    """
    known = [*variables(BrokerConfig), *OTHER_VARIABLES]
    return {
        variable: next(iter(difflib.get_close_matches(variable, known, 1, 0.9)), None)
        for variable in sorted(environment)
        if variable.startswith(PREFIX) and variable not in known and not SERVICE_LINK.fullmatch(variable)
    }


def ignored_warning(variable: str, similar: str | None) -> str:
    """Describe an entry of `ignored_variables`."""
    return f"${variable} is not a setting and is ignored" + (f"; did you mean ${similar}?" if similar else "")


def warn_of_misspelled_variables() -> None:
    """Log the ignored variables whose names are close to that of a setting."""
    for variable, similar in ignored_variables(os.environ).items():
        if similar is not None:
            logging.getLogger("sealog").warning("%s", ignored_warning(variable, similar))


def _visible_values(value: object, name: Name = ()) -> Iterator[tuple[Name, object]]:
    """Flatten nested tables, and hide credentials."""
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from _visible_values(item, (*name, key))
    elif value and any(_SECRET_NAME.fullmatch(key) for key in name):
        yield name, HIDDEN
    elif isinstance(value, str) and name[-1].endswith(("_url", "endpoint")):
        yield name, without_credentials(value)
    else:
        yield name, value


@click.group()
def config() -> None:
    """Work with the broker's configuration."""


@config.command()
@settings_options
@click.option("--all", "show_all", is_flag=True, help="Also show the settings that have their default value.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def check(show_all: bool, as_json: bool, **options: Any) -> None:
    """Validate the configuration, and show where each value comes from.

    Takes the same file, variables and flags as `sealog serve`, and reads the secret and certificate files that they
    name. It opens no port and does not touch the data directory, so it is safe beside a running broker. Credentials
    are hidden. Exits with 1 if the configuration is invalid.
    """
    from broker.app.peer_network import check_cluster_settings
    from broker.app.security import check_security_settings

    configuration, settings = settings_from(**options)
    try:
        check_security_settings(configuration)
        if configuration.peers:
            check_cluster_settings(configuration)
    except ConfigError as error:
        raise click.ClickException(str(error)) from error
    rows = [
        (".".join(name), value, settings.source(name))
        for name, value in _visible_values(msgspec.to_builtins(configuration))
        if show_all or settings.source(name) != DEFAULT
    ]
    for variable, similar in ignored_variables(os.environ).items():
        click.echo(f"Warning: {ignored_warning(variable, similar)}", err=True)
    if as_json:
        click.echo(
            json.dumps({name: {"value": value, "source": source} for name, value, source in rows}, indent=2)
        )
        return
    lines = [(f"{name} = {json.dumps(value)}", source) for name, value, source in rows]
    width = min(max((len(line) for line, _ in lines), default=0), 60)
    for line, source in lines:
        click.echo(f"{line:<{width}}  # {source}")
    click.echo("The configuration is valid.")
