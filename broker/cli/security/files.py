"""The files that `sealog init` and `sealog cert` write."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import click

from broker.config.listeners import is_wildcard
from broker.security.certificates import CertificateAuthority
from wire.addresses import join_address, split_address

CLIENT_PORT: Final = 9092
PEER_PORT_DISTANCE: Final = 100
NODE_SYNTAX: Final = "HOST[:PORT][/PEER_PORT]"
SECRET_FILE: Final = "cluster.secret"

Files = dict[str, str]
"""The text of each file, by its relative path."""


class NodeAddress(NamedTuple):
    id: int
    host: str
    port: int
    peer_port: int

    @classmethod
    def parse(cls, node_id: int, text: str) -> NodeAddress:
        """Raises click.UsageError unless `text` has `NODE_SYNTAX`."""
        address, _, peer = text.partition("/")
        try:
            host, port = split_address(
                address if ":" in address.rpartition("]")[2] else f"{address}:{CLIENT_PORT}"
            )
            peer_port = int(peer) if peer else port + PEER_PORT_DISTANCE
        except ValueError as error:
            raise click.UsageError(f"{text!r} is not {NODE_SYNTAX}") from error
        if is_wildcard(host) or "," in host or not port or not 0 < peer_port < 1 << 16:
            raise click.UsageError(
                f"{text!r}: give one host and ports at which the other nodes reach this node"
            )
        return cls(node_id, host, port, peer_port)

    @property
    def address(self) -> str:
        return join_address(self.host, self.port)

    @property
    def peer_address(self) -> str:
        return join_address(self.host, self.peer_port)

    @property
    def peer(self) -> str:
        """The node's entry in the setting `peers`."""
        return f"{self.id}@{self.peer_address}"

    @property
    def directory(self) -> str:
        return f"node-{self.id}"


def toml_lines(**settings: object) -> str:
    """Return an assignment for each setting, which is a string, a number or a list of them."""
    return "".join(f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in settings.items())


def node_files(
    node: NodeAddress, peers: Sequence[str], secret: str, tables: str, authority: CertificateAuthority | None
) -> Files:
    """Return a cluster node's directory, which works wherever it is copied. `tables` ends its configuration."""
    settings = toml_lines(
        node_id=node.id,
        data="{config_dir}/data",
        listen=node.address,
        peers=peers,
        cluster_secret_file="{config_dir}/" + SECRET_FILE,
    )
    files = {"sealog.toml": settings + tables, SECRET_FILE: secret}
    if authority is not None:
        files |= server_certificate(authority, f"CN=sealog {node.directory}", [node.host])
    return {f"{node.directory}/{name}": text for name, text in files.items()}


def server_certificate(authority: CertificateAuthority, subject: str, hosts: Sequence[str]) -> Files:
    """Return a new key and its certificate, which also covers the loopback address for the admin listener."""
    try:
        server = authority.issue(subject, list(dict.fromkeys([*hosts, "localhost", "127.0.0.1", "::1"])))
    except ValueError as error:
        raise click.ClickException(f"cannot issue a certificate for {', '.join(hosts)}: {error}") from error
    return {"ca.crt": authority.pem.certificate, "server.crt": server.certificate, "server.key": server.key}


def write_files(directory: Path, files: Mapping[str, str]) -> None:
    """Create the files, unless any exists. Other users may read only the certificates."""
    existing = [name for name in files if os.path.lexists(directory / name)]
    if existing:
        raise click.ClickException(f"{directory} already has {', '.join(existing)}; nothing was written")
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name, text in files.items():
            (directory / name).parent.mkdir(mode=0o700, exist_ok=True)
            mode = 0o644 if name.endswith(".crt") else 0o600
            descriptor = os.open(directory / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
            with os.fdopen(descriptor, "w", encoding="utf-8") as file:
                file.write(text)
    except OSError as error:
        raise click.ClickException(str(error)) from error
