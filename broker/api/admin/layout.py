"""sealog's API for topic layouts: split, merge, seal, set the replication factor, and describe.

See docs/design.md, "Splits and merges".
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from broker.controller.controller import Controller
from broker.metadata.layout_policy import Arranged
from broker.net.call import Call
from broker.replicas.topics import ReplicatedTopic
from storage.segment.payloads import TxnKey
from storage.segment.segment_file import Segment
from wire.admin import layouts as messages
from wire.errors import ErrorCode, KafkaError


def handle(node: Controller, call: Call, request: messages.Request) -> None:
    def reply(result: Arranged | KafkaError) -> None:
        if isinstance(result, KafkaError):
            call.answer_private(result)
        else:
            call.answer_private(messages.Response(ranges=result.ranges, changed=result.changed))

    topic = node.topics.get(request.topic)
    if topic is None:
        reply(KafkaError(ErrorCode.unknown_topic_or_partition, f"there is no topic {request.topic!r}"))
        return
    match request:
        case messages.Split():
            node.layouts.split(topic, request.at, reply)
        case messages.Merge():
            node.layouts.merge(topic, request.first, request.last, reply)
        case messages.Seal():
            node.layouts.seal(topic, request.partition, reply)
        case messages.Replicate():
            _replicate(node, call, topic, request.factor)
        case messages.Describe():
            call.answer_private(_describe(node, topic))


def _replicate(node: Controller, call: Call, topic: ReplicatedTopic, factor: int) -> None:
    def done(error: KafkaError | None) -> None:
        call.answer_private(error or messages.Response())

    try:
        node.cluster.replication_factor(factor)
    except KafkaError as refused:
        done(refused)
    else:
        node.layouts.set_replication_factor(topic, factor, done)


def _describe(node: Controller, topic: ReplicatedTopic) -> messages.Response:
    """Describe a topic. Only the segments of the controller's own replicas are listed."""
    return messages.Response(
        ranges=topic.spans,
        segments=_segments(node, topic),
        advice=tuple(
            messages.Advice(action=one.action, first=one.first, last=one.last, reason=one.reason)
            for one in node.balancer.advice(topic)
        ),
        progress=tuple(node.layouts.progress(topic)),
    )


def _segments(node: Controller, topic: ReplicatedTopic) -> tuple[messages.Segment, ...]:
    """Describe each segment once. Ranges that inherited the same segment each know only their own part of it."""
    found: dict[int, messages.Segment] = {}
    for group, _ in topic.groups:
        log = node.topics.replica_of(group)
        if log is None:
            continue
        segments = log.segments
        for at, one in enumerate(segments):
            parents = log.chain.parents_of(one) or _predecessors(one, segments[:at])
            records = sum(
                index.end_offset - index.start_offset
                for partition, index in one.indexes.items()
                if log.first <= partition <= log.last
            )
            known = found.get(one.segment_id) or _segment(one, _undecided_in(topic, one))
            found[one.segment_id] = msgspec.structs.replace(
                known, parents=tuple(sorted({*known.parents, *parents})), records=known.records + records
            )
    return tuple(found[segment_id] for segment_id in sorted(found))


def _predecessors(segment: Segment, earlier: Sequence[Segment]) -> list[int]:
    """Find the parents of an inherited segment that began its range. Its header does not name them."""
    partitions = set(range(segment.header.first, segment.header.last + 1))
    parents = []
    for one in reversed(earlier):
        if not partitions:
            break
        if shared := partitions.intersection(range(one.header.first, one.header.last + 1)):
            parents.append(one.segment_id)
            partitions -= shared
    return parents


def _undecided_in(topic: ReplicatedTopic, segment: Segment) -> int:
    """Count the undecided transactions that have committed entries in the segment."""
    found: set[TxnKey] = set()
    for partition in topic.partitions[segment.header.first : segment.header.last + 1]:
        if partition.transactions.open_count:
            log = partition.log
            for index in log.partition(partition.index).indexes:
                if index.segment.segment_id == segment.segment_id:
                    found.update(
                        log.transactions.undecided_within(
                            partition.index, index.start_offset, index.end_offset - 1
                        )
                    )
    return len(found)


def _segment(segment: Segment, open_transactions: int) -> messages.Segment:
    header = segment.header
    return messages.Segment(
        id=segment.segment_id,
        first=header.first,
        last=header.last,
        state="SEALED" if segment.state == "SEALED" else "ACTIVE",
        parents=(),
        created_ms=header.created_ms,
        term=header.term,
        size_bytes=segment.file_size if segment.state == "SEALED" else segment.end,
        records=0,
        open=open_transactions,
    )
