"""ListTransactions (key 66; KIP-664, KIP-994 for the duration, KIP-1152 for the pattern)."""

from __future__ import annotations

from functools import partial

from broker.api.context import NodeContext
from broker.api.transactions.transaction_states import KNOWN, state_name
from broker.groups.patterns import Pattern, compile_pattern
from broker.net.call import Call, Steps, stepwise
from wire.errors import ErrorCode, KafkaError
from wire.records.cost import Meter
from wire.request_types import ListTransactionsRequest

_NO_DURATION = -1


@stepwise
def handle(node: NodeContext, call: Call, request: ListTransactionsRequest) -> Steps[None]:
    """List the transactional ids of this node's shards.

    The duration filter matches only ids that have a running transaction.
    """
    states, producer_ids = set(request.state_filters), set(request.producer_id_filters)
    longer_than_ms = getattr(request, "duration_filter", _NO_DURATION)
    pattern = None
    try:
        if getattr(request, "transactional_id_pattern", None):
            pattern = compile_pattern(request.transactional_id_pattern)
    except KafkaError as refused:
        call.answer(error_code=refused.code, unknown_state_filters=(), transaction_states=())
        return
    shards = yield from node.shards.enter_all(call)
    if shards is None:
        code = ErrorCode.coordinator_load_in_progress
        call.answer(error_code=code, unknown_state_filters=(), transaction_states=())
        return
    now_ms = node.scheduler.now_ms()
    found = []
    coordinators = dict.fromkeys(shard.coordinator for shard in shards)
    for held in (held for coordinator in coordinators for held in coordinator.ids):
        yield 5
        if not call.visibility.transactional_id(held.name):
            continue  # Before the pattern, whose running time would reveal the name.
        state = state_name(held)
        if states and state not in states:
            continue
        if producer_ids and held.producer_id not in producer_ids:
            continue
        if longer_than_ms >= 0 and (held.open is None or now_ms - held.open.created_ms <= longer_than_ms):
            continue
        if pattern is not None and not (yield from call.compute(partial(_matches, pattern, held.name))):
            continue
        found.append(
            {"transactional_id": held.name, "producer_id": held.producer_id, "transaction_state": state}
        )
    call.answer(
        error_code=ErrorCode.none,
        unknown_state_filters=tuple(sorted(states - KNOWN)),
        transaction_states=found,
    )


def _matches(pattern: Pattern, name: str, meter: Meter | None) -> bool:
    if meter is not None:
        meter.charge(pattern.cost_us(name))
    return pattern.matches(name)
