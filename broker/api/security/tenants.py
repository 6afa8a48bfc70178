"""SealogTenants: reports this node's ledger, and evicts a tenant from this node. See docs/operations/tenants.md."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Final

from broker.api.context import NodeContext
from broker.api.waits import pause, result_of
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call, Steps, stepwise
from broker.security.caller import ANONYMOUS, owner_of
from txn.ledger import UNLIMITED, Resource
from txn.transaction import OPEN
from wire.admin import tenants
from wire.errors import ErrorCode, KafkaError

BLOCK_WAIT_MS: Final = 2_000
_END_COST_US: Final = 200


@stepwise
def handle(node: NodeContext, call: Call, request: tenants.Request) -> Steps[None]:
    if isinstance(request, tenants.Describe):
        call.answer_private((yield from _describe(node, request.principal)))
    else:
        call.answer_private((yield from _evict(node, call, request)))


def _describe(node: NodeContext, principal: str | None) -> Steps[tenants.Response]:
    ledger = node.access.ledger
    held = {(resource, owner): amount for resource, owner, amount in ledger.usage()}
    for user in node.access.quotas.users_with_share(Resource.CONNECTIONS, 0):
        held.setdefault((Resource.CONNECTIONS, owner_of(f"User:{user}")), 0)
    accounts = [(one, owner_of(principal)) for one in Resource] if principal else list(held | ledger.refusals)
    usage = []
    for resource, owner in accounts:
        limit = ledger.limit(resource)
        usage.append(
            tenants.Usage(
                node=node.config.node_id,
                principal=owner or ANONYMOUS,
                resource=resource.value,
                held=held.get((resource, owner), 0),
                share=ledger.share(resource, owner) if ledger.is_tenant(owner) else None,
                limit=None if limit == UNLIMITED else limit,
                refusals=ledger.refusals[resource, owner],
            )
        )
        yield 10
    return tenants.Response(usage=tuple(usage))


def _evict(node: NodeContext, call: Call, request: tenants.Evict) -> Steps[tenants.Response | KafkaError]:
    ledger, owner = node.access.ledger, owner_of(request.principal)
    if not ledger.is_tenant(owner) or owner == call.caller.owner:
        return KafkaError(
            ErrorCode.invalid_request, "neither a super user nor the caller itself can be evicted"
        )
    deadline_ms = node.scheduler.monotonic_ms() + BLOCK_WAIT_MS
    while request.is_blocked and ledger.share(Resource.CONNECTIONS, owner):
        if node.scheduler.monotonic_ms() > deadline_ms:
            return KafkaError(
                ErrorCode.not_controller, f"node {node.config.node_id} lags behind the controller"
            )
        yield pause(node.scheduler)  # `next_change` does not cover the records of tenants.
    ended = Counter({"connection": node.tenants.disconnect(owner, "evicted by an administrator")})
    ended["fetch session"] = node.fetch_sessions.evict(owner)
    shards = yield from node.shards.enter_all(call)
    if shards is None:
        return KafkaError(
            ErrorCode.coordinator_load_in_progress, "a coordinator shard has no leader or is loading"
        )
    for shard in shards:
        ended["group member"] += yield from _remove_members(shard, owner)
    for shard in {one.coordinator: one for one in shards}.values():
        ended["transaction"] += yield from _abort_transactions(shard, owner)
    for shard in shards:
        # If this fails, the shard has ended, which closes the caller's connection.
        journal = shard.coordinator.journal
        yield from result_of(partial(journal.when_durable, journal.lsn))
    return tenants.Response(ended=dict(ended))


def _remove_members(shard: CoordinatorShard, owner: str) -> Steps[int]:
    total = 0
    for group_id in shard.groups.group_ids():
        yield from _await_writable(shard)
        count = shard.groups.evict(group_id, owner, shard.scheduler.monotonic_ms())
        shard.arm_group_timer()
        total += count
        yield count * _END_COST_US
    return total


def _abort_transactions(shard: CoordinatorShard, owner: str) -> Steps[int]:
    """Abort those of the shard's whole coordinator. Only its external coordinator may end a two-phase commit."""
    coordinator, total = shard.coordinator, 0
    for one in coordinator.table:
        yield from _await_writable(shard)
        if one.owner == owner and one.state is OPEN and one.holder is not None and not one.holder.two_phase:
            # The reply would wait for all participants, and a refusal means that the transaction is ending anyway.
            coordinator.abort_by_administrator(one.key, lambda _: None)
            total += 1
            yield _END_COST_US
    yield from _await_writable(shard)
    return total + coordinator.multi_producer.evict(owner)


def _await_writable(shard: CoordinatorShard) -> Steps[None]:
    yield 5
    while not shard.is_active_leader:
        yield pause(shard.scheduler)
