"""Users, ACLs and quotas: list and change. Every request here is safe to repeat, so it is retried."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable, Sequence
from typing import Any

from msgspec import Struct

from broker.security.credentials import SALT_BYTES
from wire.acls import Acl, Operation, PatternType, Permission, ResourceType
from wire.apis import ApiKey
from wire.client.routing import Client, check
from wire.errors import ErrorCode, KafkaError
from wire.scram import MIN_ITERATIONS, ScramMechanism

QuotaEntity = dict[str, str | None]
"""The names of a "user", a "client-id" or both. None stands for each one that has no quota of its own."""


class User(Struct, frozen=True):
    """A SASL user. `iterations` has the PBKDF2 iterations for each of its SCRAM mechanisms."""

    name: str
    iterations: dict[str, int]


class Quota(Struct, frozen=True, forbid_unknown_fields=True):
    """The limits of an entity, under Kafka's names. In a change, None removes a limit."""

    entity: QuotaEntity
    limits: dict[str, float | None]


class NamedAcl(Struct, frozen=True, order=True, forbid_unknown_fields=True):
    """An `Acl` with names such as "READ" in place of Kafka's codes."""

    principal: str
    host: str
    permission: str
    operation: str
    resource: str
    name: str
    pattern: str

    @classmethod
    def of(cls, acl: Acl) -> NamedAcl:
        """The inverse of `to_acl`."""
        return cls(
            acl.principal,
            acl.host,
            acl.permission.name,
            acl.operation.name,
            acl.resource_type.name,
            acl.name,
            acl.pattern.name,
        )

    def to_acl(self) -> Acl:
        """Raises KafkaError(INVALID_REQUEST) for an unknown name, and for a filter that would match other ACLs."""
        if {self.permission, self.operation, self.resource, self.pattern} & {"ANY", "MATCH"}:
            raise KafkaError(ErrorCode.invalid_request, "an ACL cannot contain ANY or MATCH")
        try:
            return Acl(
                ResourceType[self.resource],
                self.name,
                PatternType[self.pattern],
                full_principal(self.principal),
                self.host,
                Operation[self.operation],
                Permission[self.permission],
            )
        except KeyError as error:
            raise KafkaError(ErrorCode.invalid_request, f"an ACL cannot contain {error}") from None


def full_principal(text: str) -> str:
    """Complete a bare user name to User:NAME."""
    return text if ":" in text else f"User:{text}"


async def list_users(client: Client) -> list[User]:
    """List the SCRAM users by name."""
    results = (await _request(client, ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, users=None)).results
    return [
        User(
            one.user,
            {ScramMechanism(info.mechanism).sasl_name: info.iterations for info in one.credential_infos},
        )
        for one in sorted(results, key=lambda one: one.user)
    ]


async def set_password(client: Client, name: str, password: str, iterations: int = MIN_ITERATIONS) -> None:
    """Create a user, or change its password, for all mechanisms (KIP-554)."""
    upsertions = []
    for mechanism in ScramMechanism:
        salt = secrets.token_bytes(SALT_BYTES)
        upsertions.append(
            {
                "name": name,
                "mechanism": mechanism.value,
                "iterations": iterations,
                "salt": salt,
                "salted_password": await asyncio.to_thread(
                    mechanism.salted_password, password, salt, iterations
                ),
            }
        )
    _check_all((await _request(client, ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions)).results)


async def delete_user(client: Client, name: str) -> None:
    """Delete a user's credentials. Its ACLs and quotas stay. Raises KafkaError(RESOURCE_NOT_FOUND)."""
    found = (await _request(client, ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS, users=[{"name": name}])).results
    _check_all(found)
    deletions = [{"name": name, "mechanism": info.mechanism} for info in found[0].credential_infos]
    _check_all((await _request(client, ApiKey.ALTER_USER_SCRAM_CREDENTIALS, deletions=deletions)).results)


async def list_acls(client: Client, principal: str | None = None, topic: str | None = None) -> list[NamedAcl]:
    """List all ACLs, or those of a principal, or those that apply to a topic."""
    response = await _request(
        client,
        ApiKey.DESCRIBE_ACLS,
        resource_type_filter=ResourceType.ANY if topic is None else ResourceType.TOPIC,
        resource_name_filter=topic,
        pattern_type_filter=PatternType.MATCH,
        principal_filter=principal and full_principal(principal),
        operation=Operation.ANY,
        permission_type=Permission.ANY,
    )
    return sorted(_named(resource, entry) for resource in response.resources for entry in resource.acls)


async def add_acls(client: Client, acls: Sequence[Acl]) -> list[NamedAcl]:
    """Create ACLs, and return them."""
    creations = [
        {
            "resource_type": one.resource_type,
            "resource_name": one.name,
            "resource_pattern_type": one.pattern,
            "principal": one.principal,
            "host": one.host,
            "operation": one.operation,
            "permission_type": one.permission,
        }
        for one in acls
    ]
    _check_all((await _request(client, ApiKey.CREATE_ACLS, creations=creations)).results)
    return [NamedAcl.of(one) for one in acls]


async def remove_acls(client: Client, acls: Sequence[Acl]) -> list[NamedAcl]:
    """Delete exactly these ACLs, and return those that existed."""
    filters = [
        {
            "resource_type_filter": one.resource_type,
            "resource_name_filter": one.name,
            "pattern_type_filter": one.pattern,
            "principal_filter": one.principal,
            "host_filter": one.host,
            "operation": one.operation,
            "permission_type": one.permission,
        }
        for one in acls
    ]
    results = (await _request(client, ApiKey.DELETE_ACLS, filters=filters)).filter_results
    _check_all(results)
    return [_named(one, one) for result in results for one in result.matching_acls]


async def list_quotas(client: Client) -> list[Quota]:
    """List all client quotas (KIP-546)."""
    quotas = (
        Quota(
            {part.entity_type: part.entity_name for part in entry.entity},
            {one.key: int(one.value) if one.value.is_integer() else one.value for one in entry.values},
        )
        for entry in (await _request(client, ApiKey.DESCRIBE_CLIENT_QUOTAS)).entries
    )
    return sorted(quotas, key=str)


async def alter_quota(client: Client, change: Quota) -> None:
    """Set or remove the named limits. The entity's other limits stay."""
    entity = [{"entity_type": kind, "entity_name": name} for kind, name in change.entity.items()]
    ops = [
        {"key": key, "value": float(value or 0), "remove": value is None}
        for key, value in change.limits.items()
    ]
    response = await _request(client, ApiKey.ALTER_CLIENT_QUOTAS, entries=[{"entity": entity, "ops": ops}])
    _check_all(response.entries)


def _named(resource: Any, entry: Any) -> NamedAcl:
    acl = Acl.from_codes(
        resource.resource_type,
        resource.resource_name,
        resource.pattern_type,
        entry.principal,
        entry.host,
        entry.operation,
        entry.permission_type,
    )
    return NamedAcl.of(acl)


async def _request(client: Client, key: ApiKey, /, **fields: Any) -> Any:
    response = await client.retrying(lambda: client.request(None, key, **fields))
    if hasattr(response, "error_code"):
        _check_all([response])
    return response


def _check_all(results: Iterable[Any]) -> None:
    for one in results:
        check(one.error_code, one.error_message)
