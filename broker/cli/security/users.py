"""`sealog user`: SASL users and their passwords."""

from __future__ import annotations

import json
import secrets
import sys

import click

from broker.admin import security
from broker.cli.admin.common import confirm, json_option, print_json, print_rows, report, yes_option
from broker.cli.connect import admin_command
from broker.security.credentials import SALT_BYTES, Credential
from wire.client.routing import Client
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
@json_option
@admin_command
async def list_users(client: Client, as_json: bool) -> None:
    """List the users and their credentials."""
    rows = [
        (one.name, *credential)
        for one in await security.list_users(client)
        for credential in one.iterations.items()
    ]
    print_rows(as_json, ("user", "mechanism", "iterations"), rows, empty="No users.")


@user.command("set")
@click.argument("name")
@password_option
@iterations_option
@json_option
@admin_command
async def set_user(client: Client, name: str, password_stdin: bool, iterations: int, as_json: bool) -> None:
    """Create the user NAME, or change its password, for all mechanisms."""
    password = _read_password(password_stdin)
    await security.set_password(client, name, password, iterations)
    report(
        as_json,
        {"updated": name},
        f"Set the password of {name}. Grant it permissions with: sealog acl add --principal User:{name} ...",
    )


@user.command()
@click.argument("name")
@yes_option
@json_option
@admin_command
async def delete(client: Client, name: str, yes: bool, as_json: bool) -> None:
    """Delete the user NAME and close its connections. Its ACLs stay."""
    confirm(f"Delete user {name} and its password?", yes)
    await security.delete_user(client, name)
    report(as_json, {"deleted": name}, f"Deleted {name}.")


@user.command("hash")
@click.argument("name")
@password_option
@iterations_option
@json_option
def hash_password(name: str, password_stdin: bool, iterations: int, as_json: bool) -> None:
    """Print a line for the table [security.initial_users]. This needs no broker."""
    password = _read_password(password_stdin)
    if as_json:
        print_json({name: _credentials(password, iterations)})
    else:
        click.echo(initial_user_line(name, password, iterations))


def initial_user_line(name: str, password: str, iterations: int = MIN_ITERATIONS) -> str:
    """The TOML that defines an initial user with this password."""
    return (
        f"{json.dumps(name, ensure_ascii=False)} = {json.dumps(_credentials(password, iterations), indent=4)}"
    )


def _credentials(password: str, iterations: int) -> list[str]:
    return [
        Credential.from_password(mechanism, password, secrets.token_bytes(SALT_BYTES), iterations).to_text()
        for mechanism in ScramMechanism
    ]


def _read_password(from_stdin: bool) -> str:
    """There is no `--password` option, because other users of the machine can read command lines."""
    if from_stdin:
        password: str = sys.stdin.readline().rstrip("\r\n")
    else:
        password = click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
    if not password:
        raise click.ClickException("the password is empty")
    return password
