"""What principals hold in the whole cluster, their shares, and evicting them. See docs/operations/tenants.md."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from msgspec import Struct

from broker.admin import security
from broker.admin.survey import live_nodes, survey
from broker.security.caller import MAX_USER_NAME_CHARS
from txn.ledger import Resource
from wire.admin.tenants import Describe, Evict, Usage
from wire.apis import ApiKey
from wire.client.routing import CHANGE_TIMEOUT_S, Client
from wire.errors import ErrorCode, KafkaError


class Report(Struct, frozen=True):
    usage: list[Usage]
    """The fullest share first."""
    silent_nodes: list[int]
    """The live nodes that did not answer, whose part is missing."""


def fullness(usage: Usage) -> float:
    """Return the part of its share, or for an exempt principal of the limit, that a principal holds."""
    allowed = usage.limit if usage.share is None else usage.share
    return 0 if allowed is None else usage.held / allowed if allowed else 1


async def describe(client: Client, user: str | None = None) -> Report:
    """Ask every node about all resources of one user, or with None about all that any user holds."""
    request = Describe(principal=None if user is None else _principal(user))
    nodes = await client.retrying(lambda: live_nodes(client))
    answers = await survey(
        nodes, lambda _, address: client.private_request(address, ApiKey.SEALOG_TENANTS, request)
    )
    usage = [one for answer in answers.values() for one in answer.usage]
    usage.sort(key=lambda one: (-fullness(one), one.principal, one.resource, one.node))
    return Report(usage, sorted(nodes.keys() - answers.keys()))


async def set_shares(client: Client, user: str | None, shares: Mapping[str, int | None]) -> None:
    """Set shares of a user, or with None the default shares. A share of None goes back to its default."""
    name = None if user is None else user.removeprefix("User:")
    await security.alter_quota(client, security.Quota({"user": name}, dict(shares)))


async def evict(client: Client, user: str, *, block: bool = True) -> dict[str, int]:
    """End what a tenant's clients hold on all live nodes, and return the counts by noun. It is safe to repeat.

    Args:
        block: Also set the tenant's share of connections to 0, until `readmit`.

    Raises:
        KafkaError: INVALID_REQUEST for a super user, and for the caller itself.
    """
    ended: Counter[str] = Counter()

    async def ask(address: str | None, is_blocked: bool) -> None:
        request = Evict(principal=_principal(user), is_blocked=is_blocked)
        response = await client.private_request(
            address, ApiKey.SEALOG_TENANTS, request, timeout_s=CHANGE_TIMEOUT_S
        )
        ended.update(response.ended)

    async def ask_all() -> None:
        for address in (await live_nodes(client)).values():
            await ask(address, block)

    if block:
        # One node goes first, so that no user is blocked whom the caller may not evict.
        await client.retrying(lambda: ask(None, False))
        await set_shares(client, user, {Resource.CONNECTIONS.value: 0})
    await client.retrying(ask_all)
    return dict(ended)


async def readmit(client: Client, user: str) -> None:
    """Give an evicted tenant the default share of connections."""
    await set_shares(client, user, {Resource.CONNECTIONS.value: None})


def _principal(user: str) -> str:
    name = user.removeprefix("User:")
    if not 0 < len(name) <= MAX_USER_NAME_CHARS or not name.isprintable():
        raise KafkaError(
            ErrorCode.invalid_request, f"a user name has 1 to {MAX_USER_NAME_CHARS} printable characters"
        )
    return f"User:{name}"
