"""OffsetCommit (key 8): commit offsets outside a transaction. Responds when they are durable."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any
from uuid import UUID

from msgspec.structs import replace

from broker.api.waits import await_deletions, catch_up_on_topics
from broker.coordinator.shard import CoordinatorShard
from broker.groups.pending_offsets import Offset, PartitionId
from broker.net.call import Call, Fields, Steps, stepwise
from broker.replicas.topics import ReplicatedTopic
from txn.store import InvalidOperation, StoreFailed
from wire.codec.building import to_ms
from wire.errors import ErrorCode
from wire.request_types import OffsetCommitRequest

MEMBER_EPOCH_VERSION = 9


@stepwise
def handle(node: CoordinatorShard, call: Call, request: OffsetCommitRequest) -> Steps[None]:
    checked = yield from check_offsets(node, request.topics, call.caller.owner)
    generation = getattr(request, "generation_id_or_member_epoch", -1)
    refused = node.groups.validate_offset_commit(
        request.group_id,
        generation,
        request.member_id,
        getattr(request, "group_instance_id", None),
        now_ms=node.scheduler.monotonic_ms(),
        transactional=False,
        partitions=checked.partitions(),
        knows_epochs=call.version >= MEMBER_EPOCH_VERSION,
    )
    node.arm_group_timer()
    refused = empty_group_error(node, request.group_id, refused)
    codes, offsets = checked.accepted(node, refused)
    answer = partial(answer_partitions, call, request, codes)
    if not offsets:
        answer()
        return
    retention_ms = to_ms(request.retention_time) if hasattr(request, "retention_time") else -1
    if retention_ms >= 0:
        offsets = {at: replace(one, retention_ms=retention_ms) for at, one in offsets.items()}
    try:
        lsn = node.offsets.commit(request.group_id, offsets, node.scheduler.now_ms())
    except InvalidOperation:
        answer(ErrorCode.invalid_commit_offset_size)
    except StoreFailed:
        answer(ErrorCode.coordinator_not_available)
    else:
        node.store.when_durable(
            lsn, lambda error: answer(ErrorCode.coordinator_not_available if error else ErrorCode.none)
        )


Codes = dict[tuple[str | UUID | None, int], ErrorCode]


def topic_key(topic: Any) -> str | UUID | None:
    """Return the topic's id from OffsetCommit version 10 on, and otherwise its name."""
    key: str | UUID | None = topic.topic_id if hasattr(topic, "topic_id") else topic.name
    return key


def empty_group_error(node: CoordinatorShard, group_id: str, refused: ErrorCode) -> ErrorCode:
    """Return UNKNOWN_MEMBER_ID instead of `refused` for a group that has only offsets. Kafka treats it as empty."""
    if refused not in (ErrorCode.illegal_generation, ErrorCode.group_id_not_found):
        return refused
    if node.groups.describe(group_id) is not None:
        return refused
    return ErrorCode.unknown_member_id if node.offsets.has_any(group_id) else refused


class CheckedOffsets:
    """The offsets of a commit request, each partition once.

    Attributes:
        codes: The error of each partition, by its topic as the request names it.
        topics: The topics that exist.
        offsets: The offsets that passed the checks.
    """

    def __init__(self) -> None:
        self.codes: Codes = {}
        self.topics: dict[str | UUID | None, ReplicatedTopic] = {}
        self.offsets: dict[PartitionId, Offset] = {}

    def partitions(self) -> Iterator[tuple[UUID, int]]:
        """The partitions of existing topics that the request names."""
        return ((self.topics[key].id, index) for key, index in self.codes if key in self.topics)

    def accepted(self, node: CoordinatorShard, refused: ErrorCode) -> tuple[Codes, dict[PartitionId, Offset]]:
        """Return the codes and the offsets to commit now. `refused` is the group's verdict on the request."""
        if refused is not ErrorCode.none:
            return dict.fromkeys(self.codes, refused), {}
        # The checks may have paused. The offset of a topic that was deleted meanwhile must not be acknowledged.
        deleted = {key: one.id for key, one in self.topics.items() if node.topics.get_by_id(one.id) is None}
        if deleted:
            for key, index in self.codes:
                if key in deleted:
                    self.codes[key, index] = ErrorCode.unknown_topic_or_partition
                    self.offsets.pop((deleted[key], index), None)
        return self.codes, self.offsets


def check_offsets(
    node: CoordinatorShard, topics: Any, owner: str, *, are_lists: bool = False
) -> Steps[CheckedOffsets]:
    """Check that each partition exists and that its metadata is within the limit.

    Args:
        are_lists: The metadata lists records of a share group. It is not stored, so it has no limit, and the entries
            of a repeated partition add up.
    """
    yield from await_deletions(node)
    yield from catch_up_on_topics(
        node, ((topic_key(topic), one.partition_index) for topic in topics for one in topic.partitions)
    )
    checked = CheckedOffsets()
    codes = checked.codes
    lists: dict[PartitionId, list[tuple[int, str]]] = {}
    limit = node.config.limits.offset_metadata_bytes
    for topic in topics:
        key = topic_key(topic)
        known = checked.topics.get(key) or (
            node.topics.get_by_id(key) if isinstance(key, UUID) else node.topics.get(key or "")
        )
        if known is not None:
            checked.topics[key] = known
        for one in topic.partitions:
            at = (key, one.partition_index)
            metadata = one.committed_metadata or ""
            if known is None and not isinstance(key, str):
                codes[at] = ErrorCode.unknown_topic_id
            elif known is None or not 0 <= one.partition_index < len(known.partitions):
                codes[at] = ErrorCode.unknown_topic_or_partition
            elif are_lists:
                codes[at] = ErrorCode.none
                lists.setdefault((known.id, one.partition_index), []).append(
                    (int(one.committed_offset), metadata)
                )
            elif len(metadata.encode()) > limit:
                codes[at] = ErrorCode.offset_metadata_too_large
            else:
                codes[at] = ErrorCode.none
                checked.offsets[known.id, one.partition_index] = Offset(
                    int(one.committed_offset),
                    int(getattr(one, "committed_leader_epoch", -1)),
                    metadata,
                    owner,
                )
            yield 5
        yield 5
    for partition, entries in lists.items():
        ends, texts = zip(*entries, strict=True)
        checked.offsets[partition] = Offset(max(ends), -1, ",".join(texts), owner)
        yield 5
    return checked


def refuse_all(call: Call, request: Any, code: ErrorCode) -> None:
    """Respond with `code` for every offset."""
    answer_partitions(call, request, defaultdict(lambda: code))


def answer_partitions(
    call: Call, request: Any, codes: Mapping[Any, ErrorCode], error: ErrorCode = ErrorCode.none
) -> None:
    """Respond to OffsetCommit, TxnOffsetCommit or OffsetDelete. `error` is for the partitions that have no other."""

    def result(topic: Any) -> Fields:
        key = topic_key(topic)
        partitions = (
            {"partition_index": one.partition_index, "error_code": codes[key, one.partition_index] or error}
            for one in topic.partitions
        )
        return {"name" if isinstance(key, str) else "topic_id": key, "partitions": partitions}

    call.answer(topics=(result(topic) for topic in request.topics if topic.partitions))
