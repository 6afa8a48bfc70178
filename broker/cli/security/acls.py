"""`sealog acl`: access control lists."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import click
from msgspec.structs import astuple

from broker.admin import security
from broker.cli.admin.common import confirm, json_option, print_rows, yes_option
from broker.cli.connect import admin_command
from wire.acls import CLUSTER_NAME, WILDCARD, Acl, Operation, PatternType, Permission, ResourceType
from wire.client.routing import Client

OPERATIONS: Final[dict[str, Operation]] = {
    one.name.lower().replace("_", "-"): one for one in Operation if one is not Operation.ANY
}
PRODUCER: Final = {ResourceType.TOPIC: Operation.WRITE, ResourceType.TRANSACTIONAL_ID: Operation.WRITE}
CONSUMER: Final = {ResourceType.TOPIC: Operation.READ, ResourceType.GROUP: Operation.READ}

_RULE_OPTIONS: Final = (
    click.option(
        "--principal", required=True, help="Such as User:alice or User:*. A bare name means User:NAME."
    ),
    click.option(
        "--topic", "topics", multiple=True, help="A topic, or * for all. Repeatable, like the next two."
    ),
    click.option("--group", "groups", multiple=True, help="A consumer group."),
    click.option(
        "--transactional-id", "transactional_ids", multiple=True, help="A transactional id or Spark sink id."
    ),
    click.option("--cluster", is_flag=True, help="The cluster."),
    click.option("--prefixed", is_flag=True, help="The names are prefixes."),
    click.option(
        "--operation", "operations", multiple=True, type=click.Choice(list(OPERATIONS), case_sensitive=False)
    ),
    click.option("--producer", is_flag=True, help="Write on the topics and transactional ids."),
    click.option("--consumer", is_flag=True, help="Read on the topics and groups."),
    click.option("--host", default=WILDCARD, show_default=True, help="The client's IP address."),
    click.option("--deny", is_flag=True, help="Deny instead of allow. A denial wins over any other rule."),
)


def _rule_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in reversed(_RULE_OPTIONS):
        command = option(command)
    return command


@click.group()
def acl() -> None:
    """Manage who may do what."""


@acl.command("list")
@click.option("--principal", help="Only the ACLs of this principal.")
@click.option("--topic", help="Only the ACLs that apply to this topic, prefixes and wildcards included.")
@json_option
@admin_command
async def list_acls(client: Client, principal: str | None, topic: str | None, as_json: bool) -> None:
    """List ACLs."""
    _print(await security.list_acls(client, principal, topic), as_json)


@acl.command()
@_rule_options
@json_option
@admin_command
async def add(client: Client, as_json: bool, **options: Any) -> None:
    """Add an ACL for each operation on each resource."""
    _print(await security.add_acls(client, _acls(**options)), as_json)


@acl.command()
@_rule_options
@yes_option
@json_option
@admin_command
async def remove(client: Client, yes: bool, as_json: bool, **options: Any) -> None:
    """Remove exactly the ACLs that `add` creates with the same options."""
    acls = _acls(**options)
    confirm(f"Remove {len(acls)} ACL(s) of {acls[0].principal}?", yes)
    removed = await security.remove_acls(client, acls)
    if not removed:
        raise click.ClickException("no such ACL; see `sealog acl list`")
    _print(removed, as_json)


def _acls(
    *,
    principal: str,
    topics: tuple[str, ...],
    groups: tuple[str, ...],
    transactional_ids: tuple[str, ...],
    cluster: bool,
    prefixed: bool,
    operations: tuple[str, ...],
    producer: bool,
    consumer: bool,
    host: str,
    deny: bool,
) -> list[Acl]:
    resources = {
        ResourceType.TOPIC: topics,
        ResourceType.GROUP: groups,
        ResourceType.TRANSACTIONAL_ID: transactional_ids,
        ResourceType.CLUSTER: (CLUSTER_NAME,) if cluster else (),
    }
    if not any(resources.values()):
        raise click.UsageError("name a resource: --topic, --group, --transactional-id or --cluster")
    roles = [role for role, is_chosen in ((PRODUCER, producer), (CONSUMER, consumer)) if is_chosen]
    permission = Permission.DENY if deny else Permission.ALLOW
    acls = []
    for resource_type, names in resources.items():
        granted = {OPERATIONS[name] for name in operations}
        granted |= {role[resource_type] for role in roles if resource_type in role}
        if names and not granted:
            raise click.UsageError(
                f"give an --operation for the {resource_type.name.lower().replace('_', ' ')}"
            )
        is_prefix = prefixed and resource_type is not ResourceType.CLUSTER
        pattern = PatternType.PREFIXED if is_prefix else PatternType.LITERAL
        acls += [
            Acl(resource_type, name, pattern, security.full_principal(principal), host, operation, permission)
            for name in names
            for operation in sorted(granted)
        ]
    return acls


def _print(acls: Iterable[security.NamedAcl], as_json: bool) -> None:
    print_rows(as_json, security.NamedAcl.__struct_fields__, map(astuple, acls), empty="No ACLs.")
