"""OffsetFetch (key 9; several groups at once from version 8 on, KIP-709; topic ids from version 10 on)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any
from uuid import UUID

from broker.api.context import CoordinatorContext
from broker.net.call import Call, once_each
from txn.transaction import TopicPartition
from wire.errors import ErrorCode
from wire.request_types import OffsetFetchRequest, OffsetFetchRequestGroup

TOP_ERROR_VERSION = 2
BATCHED_VERSION = 8
TOPIC_ID_VERSION = 10
MAX_REPEATED_METADATA = 100
"""A partition that is requested twice is listed twice, as in Kafka, unless its metadata is longer than this."""

_Seen = set[tuple[str, str | UUID | None, int]]
"""The (group, topic, partition) entries with long metadata that the response already has."""


def handle(node: CoordinatorContext, call: Call, request: OffsetFetchRequest) -> None:
    stable = getattr(request, "require_stable", False)
    seen: _Seen = set()
    if call.version >= BATCHED_VERSION:
        # A group is listed in full only once, whatever else its entries say.
        groups = once_each(
            request.groups,
            lambda group: _group(node, call, group, stable, seen),
            key=lambda group: group.group_id if group.topics is None else id(group),
        )
        call.answer(groups=groups)
    else:
        unavailable = _unavailable(node)
        # Version 1 has no top-level error, so each partition carries it.
        refused = unavailable is not ErrorCode.none and call.version >= TOP_ERROR_VERSION
        topics = (
            ()
            if refused
            else _topics(
                node, call, request.group_id, request.topics, stable, seen, "OffsetFetchResponseTopic"
            )
        )
        call.answer(topics=topics, error_code=unavailable)


def _unavailable(node: CoordinatorContext) -> ErrorCode:
    """Refuse reads after a store failure: acknowledged offsets may be missing from memory until a restart."""
    return ErrorCode.coordinator_not_available if node.store.failure is not None else ErrorCode.none


def _group(
    node: CoordinatorContext, call: Call, group: OffsetFetchRequestGroup, stable: bool, seen: _Seen
) -> Any:
    refused = node.groups.validate_offset_fetch(
        group.group_id, getattr(group, "member_id", None), getattr(group, "member_epoch", -1)
    )
    if refused is ErrorCode.none:
        refused = _unavailable(node)
    topics: Iterable[Any] = ()
    if refused is ErrorCode.none:
        topics = _topics(node, call, group.group_id, group.topics, stable, seen, "OffsetFetchResponseTopics")
    return call.build("OffsetFetchResponseGroup", group_id=group.group_id, topics=topics, error_code=refused)


def _topics(
    node: CoordinatorContext, call: Call, group_id: str, wanted: Any, stable: bool, seen: _Seen, name: str
) -> Iterator[Any]:
    by_id = call.version >= TOPIC_ID_VERSION
    partition_name = name.replace("Topic", "Partition")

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
            yield call.build(partition_name, partition_index=index, **fields)

    def topic(key: Any, topic_name: str | None, indexes: Iterable[int]) -> Any:
        identity = {"topic_id" if by_id else "name": key}
        return call.build(name, **identity, partitions=partitions(key, topic_name, indexes))

    if wanted is None:
        committed: dict[str, set[int]] = {}
        for topic_name, index in _all_partitions(node, call, group_id, stable):
            committed.setdefault(topic_name, set()).add(index)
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


def _all_partitions(
    node: CoordinatorContext, call: Call, group_id: str, stable: bool
) -> Iterator[TopicPartition]:
    """The partitions with a committed offset, and with `stable` also those with one in an open transaction."""
    # Pending offsets come first: one that is committed while this pauses is then in at least one of the two.
    if stable:
        call.meter.spent_us += node.offsets.pending_count // 16
        yield from node.offsets.pending_partitions(group_id)
    yield from node.offsets.committed_partitions(group_id)


def _offset(node: CoordinatorContext, group_id: str, at: TopicPartition, stable: bool) -> dict[str, Any]:
    if _unavailable(node) is not ErrorCode.none:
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
