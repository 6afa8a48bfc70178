"""OffsetFetch (key 9; several groups at once from version 8 on, KIP-709; topic ids from version 10 on)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from functools import partial
from typing import Any
from uuid import UUID

from broker.api.context import NodeContext
from broker.api.waits import result_of
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call, Steps, once_each, stepwise
from txn.keys import TxnKey
from txn.records import TopicPartition
from wire.errors import ErrorCode
from wire.request_types import OffsetFetchRequest, OffsetFetchRequestGroup

TOP_ERROR_VERSION = 2
BATCHED_VERSION = 8
TOPIC_ID_VERSION = 10
MAX_REPEATED_METADATA = 100
"""A partition that is requested twice is listed twice, as in Kafka, unless its metadata is longer than this."""

_Seen = set[tuple[str, str | UUID | None, int]]
"""The (group, topic, partition) entries with long metadata that the response already has."""


@stepwise
def handle(node: NodeContext, call: Call, request: OffsetFetchRequest) -> Steps[None]:
    stable = getattr(request, "require_stable", False)
    is_batched = call.version >= BATCHED_VERSION
    group_ids = (group.group_id for group in request.groups) if is_batched else [request.group_id]
    shards = yield from node.shards.enter_each(call, group_ids)
    yield from _catch_up(shards, stable)
    seen: _Seen = set()
    if is_batched:
        # A group is listed in full only once, whatever else its entries say.
        groups = once_each(
            request.groups,
            lambda group: _group(shards[group.group_id], call, group, stable, seen),
            key=lambda group: group.group_id if group.topics is None else id(group),
        )
        call.answer(groups=groups)
    elif isinstance(shard := shards[request.group_id], ErrorCode):
        _refuse(call, request, shard)
    else:
        topics = _topics(shard, call, request.group_id, request.topics, stable, seen)
        call.answer(topics=topics, error_code=ErrorCode.none)


def _refuse(call: Call, request: OffsetFetchRequest, code: ErrorCode) -> None:
    """Answer a request for one group with an error. Version 1 has no top-level error, so each partition carries it."""
    topics = (
        {
            "name": topic.name,
            "partitions": ({"partition_index": index, **_nothing(code)} for index in topic.partition_indexes),
        }
        for topic in request.topics or ()
        if call.version < TOP_ERROR_VERSION
    )
    call.answer(topics=topics, error_code=code)


def _catch_up(shards: dict[str, CoordinatorShard | ErrorCode], stable: bool) -> Steps[None]:
    """Learn of the topics and the outcomes that the client may know. Where that fails, an error replaces the shard.

    A consumer that got no offset, or an older one, would skip or repeat records.
    """
    holders: dict[CoordinatorShard, dict[str, set[TxnKey]]] = {}
    for group_id, shard in shards.items():
        if not isinstance(shard, ErrorCode):
            pending = shard.offsets.pending
            # A transaction cannot have committed before it is closed here. An orphan only makes offsets unstable.
            held = {key for key in pending.holders(group_id) if stable or pending.is_closed(key)}
            holders.setdefault(shard, {})[group_id] = held
            yield 2 + len(pending.partitions(group_id)) // 8
    knows_topics = not holders or (yield from result_of(next(iter(holders)).metadata_barrier.wait))
    for shard, by_group in holders.items():
        in_doubt: Collection[TxnKey] = set().union(*by_group.values())
        if in_doubt and knows_topics:
            in_doubt = yield from result_of(partial(shard.participant.settle, in_doubt))
        for group_id, held in by_group.items():
            if not (knows_topics and (stable or held.isdisjoint(in_doubt))):
                shards[group_id] = ErrorCode.coordinator_load_in_progress


def _group(
    node: CoordinatorShard | ErrorCode,
    call: Call,
    group: OffsetFetchRequestGroup,
    stable: bool,
    seen: _Seen,
) -> Any:
    if isinstance(node, ErrorCode):
        return {"group_id": group.group_id, "topics": (), "error_code": node}
    refused = node.groups.validate_offset_fetch(
        group.group_id, getattr(group, "member_id", None), getattr(group, "member_epoch", -1)
    )
    topics: Iterable[Any] = ()
    if refused is ErrorCode.none:
        topics = _topics(node, call, group.group_id, group.topics, stable, seen)
    return {"group_id": group.group_id, "topics": topics, "error_code": refused}


def _topics(
    node: CoordinatorShard, call: Call, group_id: str, wanted: Any, stable: bool, seen: _Seen
) -> Iterator[Any]:
    by_id = call.version >= TOPIC_ID_VERSION

    def partitions(key: Any, topic_name: str | None, indexes: Iterable[int]) -> Iterator[Any]:
        for index in indexes:
            if topic_name is None:
                fields = _nothing(ErrorCode.unknown_topic_id)
            else:
                fields = _offset(node, group_id, (topic_name, index), stable)
            if len(fields["metadata"] or "") > MAX_REPEATED_METADATA:
                if (group_id, key, index) in seen:
                    yield None
                    continue
                seen.add((group_id, key, index))
            yield {"partition_index": index, **fields}

    def topic(key: Any, topic_name: str | None, indexes: Iterable[int]) -> Any:
        return {"topic_id" if by_id else "name": key, "partitions": partitions(key, topic_name, indexes)}

    if wanted is None:
        committed: dict[str, set[int]] = {}
        for topic_name, index in node.offsets.partitions(group_id):
            # A partition that has only a pending offset is listed only to be reported as unstable.
            if stable or node.offsets.committed(group_id, topic_name, index) is not None:
                committed.setdefault(topic_name, set()).add(index)
            call.meter.spent_us += 10
            yield None
        for topic_name in sorted(committed):
            known = node.topics.get(topic_name)
            yield known and topic(
                known.id if by_id else topic_name, topic_name, sorted(committed[topic_name])
            )
    elif by_id:
        for one in wanted:
            known = node.topics.get_by_id(one.topic_id)
            yield topic(one.topic_id, known.name if known is not None else None, one.partition_indexes)
    else:
        for one in wanted:
            yield topic(one.name, one.name, one.partition_indexes)


def _offset(node: CoordinatorShard, group_id: str, at: TopicPartition, stable: bool) -> dict[str, Any]:
    if node.store.failure is not None:
        return _nothing(ErrorCode.coordinator_not_available)
    if stable and node.offsets.is_pending(group_id, *at):
        return _nothing(ErrorCode.unstable_offset_commit)
    committed = node.offsets.committed(group_id, *at)
    if committed is None:
        return _nothing(ErrorCode.none)
    return {
        "committed_offset": committed.offset,
        "committed_leader_epoch": committed.leader_epoch,
        "metadata": committed.metadata,
        "error_code": ErrorCode.none,
    }


def _nothing(code: ErrorCode) -> dict[str, Any]:
    return {"committed_offset": -1, "committed_leader_epoch": -1, "metadata": "", "error_code": code}
