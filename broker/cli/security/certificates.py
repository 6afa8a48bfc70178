"""`sealog cert`: issues certificates with the authority that `sealog init --secure` created."""

from __future__ import annotations

import re
import shlex
import tomllib
from pathlib import Path

import click

from broker.cli.admin.common import json_option, report
from broker.cli.security.files import NODE_SYNTAX, SECRET_FILE, NodeAddress, node_files, write_files
from broker.security.certificates import CERTIFICATE_DAYS, CertificateAuthority

directory_argument = click.argument(
    "directory", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path)
)
days_option = click.option(
    "--days",
    type=click.IntRange(1, 3_650),
    default=CERTIFICATE_DAYS,
    show_default=True,
    help="How long it is valid.",
)


@click.group()
def cert() -> None:
    """Issue certificates with the authority that `init --secure` wrote. This needs no broker."""


@cert.command()
@directory_argument
@click.argument("node_id", metavar="ID", type=click.IntRange(min=0))
@click.argument("address", metavar=NODE_SYNTAX)
@json_option
def node(directory: Path, node_id: int, address: str, as_json: bool) -> None:
    """Write DIR/node-ID for a new node: its own key and certificate, and the other nodes' settings."""
    authority, new = _authority(directory), NodeAddress.parse(node_id, address)
    others = sorted(directory.glob("node-*/sealog.toml"))
    if not others:
        raise click.ClickException(
            f"{directory} has no directory of a node; `sealog init --node` writes them"
        )
    try:
        texts = [one.read_text(encoding="utf-8") for one in others]
        peers = [
            *dict.fromkeys(peer for text in texts for peer in tomllib.loads(text).get("peers", ())),
            new.peer,
        ]
        secret = (others[0].parent / SECRET_FILE).read_text(encoding="utf-8")
    except (OSError, ValueError) as error:
        raise click.ClickException(f"cannot read the other nodes' settings: {error}") from error
    files = node_files(new, peers, secret, "".join(texts[0].partition("\n[")[1:]), authority)
    write_files(directory, files)
    _warn_about_copy(others[0].parent.name, texts[0], files[f"{new.directory}/sealog.toml"])
    report(
        as_json,
        {"files": list(files)},
        f"Wrote {directory / new.directory}. Register the node, and start it:",
    )
    if not as_json:
        click.echo(f"  sealog cluster add {node_id} --peer {new.peer_address} --no-wait")
        click.echo(f"  sealog serve --config {shlex.quote(str(directory / new.directory / 'sealog.toml'))}")


@cert.command()
@directory_argument
@click.argument("name")
@days_option
@json_option
def client(directory: Path, name: str, days: int, as_json: bool) -> None:
    """Write DIR/client-NAME with a key and a certificate for mutual TLS. Its principal is User:CN=NAME."""
    if not re.fullmatch(r"[A-Za-z0-9_.@-]{1,64}", name):
        raise click.BadParameter("use up to 64 letters, digits and the characters _ . @ -", param_hint="NAME")
    authority, target = _authority(directory), directory / f"client-{name}"
    pair = authority.issue(f"CN={name}", days=days)
    files = {
        "ca.crt": authority.pem.certificate,
        "client.crt": pair.certificate,
        "client.key": pair.key,
        "keystore.pem": pair.key + pair.certificate,
    }
    write_files(target, files)
    report(
        as_json,
        {"directory": str(target), "files": list(files), "principal": f"User:CN={name}"},
        f"Wrote to {target}: {', '.join(files)}. The principal is User:CN={name}.",
    )


@cert.command()
@directory_argument
@click.argument("certificate", metavar="FILE", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@days_option
@json_option
def renew(directory: Path, certificate: Path, days: int, as_json: bool) -> None:
    """Replace the certificate FILE with a new one for the same key and names."""
    try:
        renewed = _authority(directory).renew(certificate.read_text(encoding="utf-8"), days)
        certificate.write_text(renewed, encoding="utf-8")
    except (OSError, ValueError) as error:
        raise click.ClickException(f"{certificate}: {error}") from error
    report(as_json, {"renewed": str(certificate)}, f"{certificate} is now valid for {days} days.")


def _warn_about_copy(source: str, original: str, copy: str) -> None:
    """Name the settings of a new node that only the operator can complete."""
    settings = tomllib.loads(copy)
    for name in settings.get("listeners", ()):
        click.echo(f"Warning: [listeners.{name}] has the addresses of {source}. Edit them first.", err=True)
    if missing := sorted(tomllib.loads(original).keys() - settings.keys()):
        click.echo(f"Warning: these settings were not copied from {source}: {', '.join(missing)}", err=True)


def _authority(directory: Path) -> CertificateAuthority:
    try:
        return CertificateAuthority.load(*((directory / name).read_bytes() for name in ("ca.crt", "ca.key")))
    except (OSError, ValueError, TypeError) as error:
        raise click.ClickException(
            f"{directory} has no authority from `sealog init --secure`: {error}"
        ) from error
