"""`sealog init`: writes a configuration that is ready to serve."""

from __future__ import annotations

import secrets
import shlex
import socket
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import click

from broker.cli.admin.common import json_option, print_json
from broker.cli.security.files import (
    CLIENT_PORT,
    NODE_SYNTAX,
    PEER_PORT_DISTANCE,
    Files,
    NodeAddress,
    node_files,
    server_certificate,
    toml_lines,
    write_files,
)
from broker.cli.security.users import initial_user_line
from broker.config.listeners import is_wildcard
from broker.security.certificates import CERTIFICATE_DAYS, CertificateAuthority
from wire.addresses import join_address, split_address

DEFAULT_LISTEN = f"127.0.0.1:{CLIENT_PORT}"


@click.command()
@click.argument(
    "directory", metavar="DIR", type=click.Path(file_okay=False, resolve_path=True, path_type=Path)
)
@click.option(
    "--secure", is_flag=True, help="Turn on TLS, SASL, ACLs, quotas and the audit log, with a new CA."
)
@click.option(
    "--node",
    "nodes",
    metavar=NODE_SYNTAX,
    multiple=True,
    help=f"A node of a cluster. Repeatable. "
    f"PORT defaults to {CLIENT_PORT}, and PEER_PORT to PORT + {PEER_PORT_DISTANCE}.",
)
@click.option(
    "--listen", metavar="HOST:PORT", help=f"The address of a single broker.  [default: {DEFAULT_LISTEN}]"
)
@click.option(
    "--host",
    "hosts",
    metavar="NAME",
    multiple=True,
    help="A name or address by which clients reach a single broker; the first is advertised. Repeatable.",
)
@json_option
def init(
    directory: Path,
    secure: bool,
    nodes: tuple[str, ...],
    listen: str | None,
    hosts: tuple[str, ...],
    as_json: bool,
) -> None:
    """Write DIR/sealog.toml for a single broker, or with --node a directory for each node of a cluster.

    With --secure, also write the certificates and the settings that an administrator's clients need.
    """
    if nodes and (listen or hosts):
        raise click.UsageError("--listen and --host are for a single broker, and --node is for a cluster")
    password = secrets.token_hex(16)
    authority = CertificateAuthority.create() if secure else None
    tables = _security_tables(password) if secure else ""
    if nodes:
        files, bootstrap = _cluster(nodes, tables, authority)
    else:
        files, bootstrap = _single_broker(listen or DEFAULT_LISTEN, hosts, tables, authority)
    if authority is not None:
        files |= {"ca.crt": authority.pem.certificate, "ca.key": authority.pem.key}
        files |= _client_settings(directory, bootstrap, password)
    write_files(directory, files)
    if as_json:
        print_json({"directory": str(directory), "files": list(files), "bootstrap_server": bootstrap})
        return
    click.echo(f"Wrote to {directory}: {', '.join(dict.fromkeys(name.partition('/')[0] for name in files))}")
    click.echo(
        "\nCopy each node's directory to its machine, and start it:" if nodes else "\nStart the broker:"
    )
    for name in files:
        if name.endswith(".toml"):
            click.echo(f"  sealog serve --config {shlex.quote(str(directory / name))}")
    if secure:
        click.echo(
            "\nThen, as the super user admin:\n"
            f"  export SEALOG_COMMAND_CONFIG={shlex.quote(str(directory / 'admin.properties'))}\n"
            "  sealog user set alice\n"
            "  sealog acl add --principal alice --producer --topic orders\n"
            f"\nCertificates expire in {CERTIFICATE_DAYS} days. "
            "Keep ca.key secret: `sealog cert` issues and renews them with it."
        )


def _cluster(
    addresses: Sequence[str], tables: str, authority: CertificateAuthority | None
) -> tuple[Files, str]:
    nodes = [NodeAddress.parse(number, text) for number, text in enumerate(addresses, 1)]
    ((address, times),) = Counter(
        one for node in nodes for one in (node.address, node.peer_address)
    ).most_common(1)
    if times > 1:
        raise click.UsageError(f"{address} would be used twice; give each node its own ports")
    secret = secrets.token_hex(32)
    files: Files = {}
    for node in nodes:
        files |= node_files(node, [one.peer for one in nodes], secret, tables, authority)
    return files, ",".join(node.address for node in nodes)


def _single_broker(
    listen: str, hosts: Sequence[str], tables: str, authority: CertificateAuthority | None
) -> tuple[Files, str]:
    try:
        host, port = split_address(listen)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--listen") from error
    if not port:
        raise click.BadParameter("the client settings need a fixed port, not 0", param_hint="--listen")
    names = [*hosts, socket.gethostname() if is_wildcard(host) else host]
    advertised = join_address(names[0], port)
    settings = toml_lines(data="{config_dir}/data", listen=listen, advertised_listener=advertised)
    certificate = server_certificate(authority, "CN=sealog", names) if authority is not None else {}
    return {"sealog.toml": settings + tables, **certificate}, advertised


def _security_tables(password: str) -> str:
    return f"""
[security]
protocol = "SASL_SSL"
mechanisms = ["SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN"]
authorization = true
super_users = ["User:admin"]
audit_log = "{{config_dir}}/audit.log"
max_session_ms = 3_600_000

# For each user on each node, unless `sealog quota set` says otherwise. Super users are exempt.
[security.default_quotas]
producer_byte_rate = 50_000_000
consumer_byte_rate = 100_000_000
request_percentage = 50

[security.tls]
cert_file = "{{config_dir}}/server.crt"
key_file = "{{config_dir}}/server.key"
ca_file = "{{config_dir}}/ca.crt"

# Used only if this node is part of a cluster.
[security.peer_tls]
cert_file = "{{config_dir}}/server.crt"
key_file = "{{config_dir}}/server.key"
ca_file = "{{config_dir}}/ca.crt"

# These apply until the user is changed with `sealog user`.
[security.initial_users]
{initial_user_line("admin", password)}
"""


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
