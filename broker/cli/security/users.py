"""`sealog user`: SASL users and their passwords."""

from __future__ import annotations

import json
import secrets
import sys

import click

from broker.cli.connect import server_option
from broker.cli.security.requests import check, print_table, request
from broker.security.credentials import SALT_BYTES, Credential
from wire.apis import ApiKey
from wire.scram import MAX_ITERATIONS, MIN_ITERATIONS, ScramMechanism

password_option = click.option(
    "--password-stdin", is_flag=True, help="Read the password from standard input instead of prompting."
)
iterations_option = click.option(
    "--iterations",
    type=click.IntRange(MIN_ITERATIONS, MAX_ITERATIONS),
    default=MIN_ITERATIONS,
    show_default=True,
    help="PBKDF2 iterations.",
)


@click.group()
def user() -> None:
    """Manage the users of SCRAM and PLAIN."""


@user.command("list")
@server_option
def list_users(bootstrap_server: str) -> None:
    """List the users and their credentials."""
    results = request(bootstrap_server, ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, users=None).results
    print_table(
        ("USER", "MECHANISM", "ITERATIONS"),
        (
            (one.user, ScramMechanism(info.mechanism).sasl_name, info.iterations)
            for one in results
            for info in one.credential_infos
        ),
    )


@user.command("set")
@server_option
@click.argument("name")
@password_option
@iterations_option
def set_user(bootstrap_server: str, name: str, password_stdin: bool, iterations: int) -> None:
    """Create the user NAME, or change its password, for all mechanisms."""
    password = _read_password(password_stdin)
    upsertions = []
    for mechanism in ScramMechanism:
        salt = secrets.token_bytes(SALT_BYTES)
        upsertions.append(
            {
                "name": name,
                "mechanism": mechanism.value,
                "iterations": iterations,
                "salt": salt,
                "salted_password": mechanism.salted_password(password, salt, iterations),
            }
        )
    check(request(bootstrap_server, ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions).results)
    click.echo(
        f"Set the password of {name}. Grant it permissions with: sealog acl add --principal User:{name} ..."
    )


@user.command()
@server_option
@click.argument("name")
def delete(bootstrap_server: str, name: str) -> None:
    """Delete the user NAME. Its ACLs stay, and its connections last until they have to authenticate again."""
    found = request(bootstrap_server, ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, users=[{"name": name}]).results
    check(found)
    deletions = [{"name": name, "mechanism": info.mechanism} for info in found[0].credential_infos]
    check(request(bootstrap_server, ApiKey.ALTER_USER_SCRAM_CREDENTIALS, deletions=deletions).results)
    click.echo(f"Deleted {name}.")


@user.command("hash")
@click.argument("name")
@password_option
@iterations_option
def hash_password(name: str, password_stdin: bool, iterations: int) -> None:
    """Print a line for the table [security.initial_users]. This needs no broker."""
    click.echo(initial_user_line(name, _read_password(password_stdin), iterations))


def initial_user_line(name: str, password: str, iterations: int = MIN_ITERATIONS) -> str:
    """The TOML that defines an initial user with this password."""
    credentials = [
        Credential.from_password(mechanism, password, secrets.token_bytes(SALT_BYTES), iterations).to_text()
        for mechanism in ScramMechanism
    ]
    return f"{json.dumps(name, ensure_ascii=False)} = {json.dumps(credentials, indent=4)}"


def _read_password(from_stdin: bool) -> str:
    """There is no `--password` option, because other users of the machine can read command lines."""
    if from_stdin:
        password: str = sys.stdin.readline().rstrip("\r\n")
    else:
        password = click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
    if not password:
        raise click.ClickException("the password is empty")
    return password
