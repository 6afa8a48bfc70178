"""`sealog init`: writes a configuration that is ready to serve."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import socket
from collections.abc import Sequence
from pathlib import Path

import click

from broker.cli.admin.common import json_option, print_json
from broker.cli.security.users import initial_user_line
from broker.config.listeners import is_wildcard, join_address, split_address
from broker.security.certificates import CERTIFICATE_DAYS, CertificateAuthority

PUBLIC_FILES = ("ca.crt", "server.crt")
"""All other files hold a secret or a password hash, and only their owner may read them."""


@click.command()
@click.argument(
    "directory", metavar="DIR", type=click.Path(file_okay=False, resolve_path=True, path_type=Path)
)
@click.option(
    "--secure", is_flag=True, help="Turn on TLS, SASL, ACLs and the audit log, with a development CA."
)
@click.option("--listen", metavar="HOST:PORT", default="127.0.0.1:9092", show_default=True)
@click.option(
    "--host",
    "hosts",
    metavar="NAME",
    multiple=True,
    help="A name or address by which clients reach this node; the first is advertised. Repeatable.",
)
@json_option
def init(directory: Path, secure: bool, listen: str, hosts: tuple[str, ...], as_json: bool) -> None:
    """Write DIR/sealog.toml, and with --secure everything that it and an administrator's clients need."""
    try:
        host, port = split_address(listen)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--listen") from error
    if not port:
        raise click.BadParameter("the client settings need a fixed port, not 0", param_hint="--listen")
    names = [*hosts, socket.gethostname() if is_wildcard(host) else host]
    advertised = join_address(names[0], port)
    files = {
        "sealog.toml": (
            f"data = {_quoted(directory / 'data')}\n"
            f"listen = {_quoted(listen)}\n"
            f"advertised_listener = {_quoted(advertised)}\n"
        )
    }
    if secure:
        password = secrets.token_hex(16)
        files["sealog.toml"] += _security_tables(directory, password)
        files |= _certificates(names) | _client_settings(directory, advertised, password)
    _write(directory, files)
    if as_json:
        print_json({"directory": str(directory), "files": list(files), "bootstrap_server": advertised})
        return
    click.echo(f"Wrote to {directory}: {', '.join(files)}")
    click.echo(f"\nStart the broker:\n  sealog serve --config {shlex.quote(str(directory / 'sealog.toml'))}")
    if secure:
        click.echo(
            "\nThen, as the super user admin:\n"
            f"  export SEALOG_COMMAND_CONFIG={shlex.quote(str(directory / 'admin.properties'))}\n"
            f"  sealog user set alice --bootstrap-server {advertised}\n"
            f"  sealog acl add --principal alice --producer --topic orders --bootstrap-server {advertised}\n"
            f"\nThe certificate is for development and expires in {CERTIFICATE_DAYS} days."
        )


def _quoted(value: object) -> str:
    return json.dumps(str(value), ensure_ascii=False)


def _security_tables(directory: Path, password: str) -> str:
    return f"""
[security]
protocol = "SASL_SSL"
mechanisms = ["SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN"]
authorization = true
super_users = ["User:admin"]
audit_log = {_quoted(directory / "audit.log")}

[security.tls]
cert_file = {_quoted(directory / "server.crt")}
key_file = {_quoted(directory / "server.key")}

# Used only if this node is part of a cluster.
[security.peer_tls]
cert_file = {_quoted(directory / "server.crt")}
key_file = {_quoted(directory / "server.key")}
ca_file = {_quoted(directory / "ca.crt")}

# These apply until the user is changed with `sealog user`.
[security.initial_users]
{initial_user_line("admin", password)}
"""


def _certificates(hosts: Sequence[str]) -> dict[str, str]:
    authority = CertificateAuthority.create()
    try:
        server = authority.issue("CN=sealog", list(dict.fromkeys([*hosts, "localhost", "127.0.0.1", "::1"])))
    except ValueError as error:
        raise click.ClickException(f"cannot issue a certificate for {', '.join(hosts)}: {error}") from error
    return {
        "ca.crt": authority.pem.certificate,
        "ca.key": authority.pem.key,
        "server.crt": server.certificate,
        "server.key": server.key,
    }


def _client_settings(directory: Path, address: str, password: str) -> dict[str, str]:
    common = f"bootstrap.servers={address}\nsecurity.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\n"
    authority = directory / "ca.crt"
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    return {
        "admin.properties": f"{common}sasl.username=admin\nsasl.password={password}\nssl.ca.location={authority}\n",
        "admin-java.properties": (
            f'{common}sasl.jaas.config={module} required username="admin" password="{password}";\n'
            f"ssl.truststore.type=PEM\nssl.truststore.location={authority}\n"
        ),
    }


def _write(directory: Path, files: dict[str, str]) -> None:
    existing = [name for name in files if os.path.lexists(directory / name)]
    if existing:
        raise click.ClickException(f"{directory} already has {', '.join(existing)}; nothing was written")
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name, text in files.items():
            mode = 0o644 if name in PUBLIC_FILES else 0o600
            descriptor = os.open(directory / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
            with os.fdopen(descriptor, "w", encoding="utf-8") as file:
                file.write(text)
    except OSError as error:
        raise click.ClickException(str(error)) from error
