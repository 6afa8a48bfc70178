"""`sealog quota`: limits on what a user or client id may use of each node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import click

from broker.admin import security
from broker.cli.admin.common import confirm, json_option, print_rows, report, yes_option
from broker.cli.connect import admin_command
from broker.security.quotas import QuotaKind
from wire.client.routing import Client

DEFAULT: Final = "<default>"


def _entity_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in (
        click.option(
            "--default-client-id", is_flag=True, help="Each client id that has no quota of its own."
        ),
        click.option("--client-id", help="One client id."),
        click.option("--default-user", is_flag=True, help="Each user that has no quota of its own."),
        click.option("--user", help="One user, without the prefix User:."),
    ):
        command = option(command)
    return command


@click.group()
def quota() -> None:
    """Manage client quotas. Each node applies them separately."""


@quota.command("list")
@json_option
@admin_command
async def list_quotas(client: Client, as_json: bool) -> None:
    """List all quotas."""
    rows = []
    for one in await security.list_quotas(client):
        names = {kind: name or DEFAULT for kind, name in one.entity.items()}
        rows += [(names.get("user"), names.get("client-id"), *limit) for limit in one.limits.items()]
    print_rows(as_json, ("user", "client-id", "quota", "limit"), sorted(rows, key=str), empty="No quotas.")


@quota.command("set")
@_entity_options
@click.option(
    "--producer-byte-rate", type=click.IntRange(min=1), help="Bytes per second that it may produce."
)
@click.option("--consumer-byte-rate", type=click.IntRange(min=1), help="Bytes per second that it may fetch.")
@click.option("--request-percentage", type=float, help="Percent of the node's event loop that it may use.")
@json_option
@admin_command
async def set_quota(client: Client, as_json: bool, **options: Any) -> None:
    """Set quotas for a user, a client id, or a user's client id. Its other quotas stay."""
    limits = {kind.value: options[kind] for kind in QuotaKind if options[kind] is not None}
    if not limits:
        raise click.UsageError("give --producer-byte-rate, --consumer-byte-rate or --request-percentage")
    await _alter(client, security.Quota(_entity(options), limits), as_json)


@quota.command()
@_entity_options
@yes_option
@json_option
@admin_command
async def delete(client: Client, yes: bool, as_json: bool, **options: Any) -> None:
    """Delete all quotas of a user, a client id, or a user's client id."""
    entity = _entity(options)
    owner = " and ".join(f"{kind} {name or DEFAULT}" for kind, name in entity.items())
    confirm(f"Delete all quotas of {owner}?", yes)
    await _alter(client, security.Quota(entity, {kind.value: None for kind in QuotaKind}), as_json)


def _entity(options: dict[str, Any]) -> security.QuotaEntity:
    entity: security.QuotaEntity = {}
    for entity_type, option in (("user", "user"), ("client-id", "client_id")):
        name, is_default = options[option], options[f"default_{option}"]
        if name is not None and is_default:
            raise click.UsageError(f"--{entity_type} and --default-{entity_type} exclude each other")
        if name is not None or is_default:
            entity[entity_type] = name
    if not entity:
        raise click.UsageError("give --user, --default-user, --client-id or --default-client-id")
    return entity


async def _alter(client: Client, change: security.Quota, as_json: bool) -> None:
    await security.alter_quota(client, change)
    report(as_json, {"updated": change.entity}, "Updated the quotas.")
