"""ShareFetch (key 78) and ShareAcknowledge (key 79), with acquire modes (KIP-1206) and lock renewal (KIP-1222).

Both continue a share session and carry acknowledgements. A fetch acquires records while those are being flushed.
"""

from __future__ import annotations

from functools import partial
from itertools import groupby
from typing import Any, Final
from uuid import UUID

from broker.api.context import NodeContext
from broker.api.data import leader_hints
from broker.api.share.acquisition import Acquisition, led_partition
from broker.api.waits import outcome_of, result_of
from broker.groups.share import MAX_GROUP_ID_BYTES
from broker.metadata.cluster_view import NO_NODE
from broker.net.call import Call, Fields, Steps, error_fields, stepwise
from broker.net.fetch_session_cache import FINAL_EPOCH, INITIAL_EPOCH
from broker.peers.queues import Acknowledgement, AcknowledgeType, PartitionId
from broker.queues.dispatcher import ShareSession
from raftish.tasks import Task
from wire.codec.fetch_codec import FetchPartitionResult
from wire.errors import ErrorCode, KafkaError
from wire.request_types import ShareAcknowledgeRequest, ShareFetchRequest

MAX_MEMBER_ID_CHARS: Final = 36
"""As in Kafka: the length of a UUID."""
MAX_EPOCH: Final = (1 << 31) - 1
_NO_TOPIC: Final = UUID(int=0)

ShareRequest = ShareFetchRequest | ShareAcknowledgeRequest
Errors = dict[PartitionId, ErrorCode]


@stepwise
def fetch(node: NodeContext, call: Call, request: ShareFetchRequest) -> Steps[None]:
    only_renews = getattr(request, "is_renew_ack", False)
    try:
        if only_renews and (
            request.max_wait or request.min_bytes or request.max_bytes or request.max_records
        ):
            raise _invalid("a request that renews locks must not fetch")
        session = _session(node, call, request, may_open=True)
        added = yield from _update_session(node, session, request)
    except KafkaError as refused:
        call.answer(**error_fields(refused))
        return
    results: dict[PartitionId, Fields] = {partition: {} for partition in added}
    errors, stored = yield from _start_acknowledging(node, call, session, request)
    if request.share_session_epoch != FINAL_EPOCH and not only_renews:
        results |= yield from Acquisition(node, call, session, request).run()
    errors |= yield from outcome_of(stored)
    for partition, code in errors.items():
        results.setdefault(partition, {})["acknowledge_error_code"] = code
        if code:
            call.stats.errors[code] += 1
    for result in results.values():
        result.setdefault("records", b"")
    yield from _answer(node, call, session, request, results)


@stepwise
def acknowledge(node: NodeContext, call: Call, request: ShareAcknowledgeRequest) -> Steps[None]:
    try:
        session = _session(node, call, request, may_open=False)
    except KafkaError as refused:
        call.answer(**error_fields(refused))
        return
    errors, stored = yield from _start_acknowledging(node, call, session, request)
    errors |= yield from outcome_of(stored)
    yield from _answer(
        node, call, session, request, {at: {"error_code": code} for at, code in errors.items()}
    )


def _session(node: NodeContext, call: Call, request: ShareRequest, *, may_open: bool) -> ShareSession:
    """Open the request's session, or advance its epoch. Raises KafkaError."""
    group_id, member_id, epoch = request.group_id, request.member_id, request.share_session_epoch
    if not group_id or len(group_id) > MAX_GROUP_ID_BYTES:
        raise _invalid(f"the group id must have 1 to {MAX_GROUP_ID_BYTES} bytes")
    if not member_id or len(member_id) > MAX_MEMBER_ID_CHARS:
        raise _invalid(f"the member id must have 1 to {MAX_MEMBER_ID_CHARS} characters")
    key = call.caller.owner, str(group_id), member_id
    if epoch == INITIAL_EPOCH:
        if not may_open:
            raise KafkaError(ErrorCode.invalid_share_session_epoch, "only ShareFetch opens a share session")
        if any(one.acknowledgement_batches for topic in request.topics for one in topic.partitions):
            raise _invalid("the request that opens a share session must not acknowledge records")
        node.dispatcher.open(ShareSession(*key, call.history.on_disconnect))
    session = node.dispatcher.sessions.get(key)
    if session is None:
        raise KafkaError(ErrorCode.share_session_not_found, "the member has no share session on this node")
    if epoch == session.epoch:
        session.epoch = epoch % MAX_EPOCH + 1
    elif epoch not in (INITIAL_EPOCH, FINAL_EPOCH):
        raise KafkaError(
            ErrorCode.invalid_share_session_epoch, f"expected epoch {session.epoch}, not {epoch}"
        )
    return session


def _update_session(
    node: NodeContext, session: ShareSession, request: ShareFetchRequest
) -> Steps[list[PartitionId]]:
    """Add and remove partitions, and return the new ones."""
    added = []
    for topic in request.topics if request.share_session_epoch != FINAL_EPOCH else ():
        for one in topic.partitions:
            partition = topic.topic_id or _NO_TOPIC, one.partition_index
            if partition not in session.cursors:
                node.dispatcher.add(session, partition)
                added.append(partition)
            yield 10
        yield 1
    for forgotten in request.forgotten_topics_data:
        for index in forgotten.partitions:
            node.dispatcher.remove(session, (forgotten.topic_id or _NO_TOPIC, index))
            yield 5
        yield 1
    return added


def _start_acknowledging(
    node: NodeContext, call: Call, session: ShareSession, request: ShareRequest
) -> Steps[tuple[Errors, Task[Errors]]]:
    """Send the acknowledgements to the shard. Returns the errors of the others, and the task that awaits its answer."""
    errors: Errors = {}
    valid: dict[PartitionId, list[Acknowledgement]] = {}
    highest = AcknowledgeType.RENEW if getattr(request, "is_renew_ack", False) else AcknowledgeType.REJECT
    for topic in request.topics:
        for one in topic.partitions:
            partition = topic.topic_id or _NO_TOPIC, one.partition_index
            if partition not in errors and (
                one.acknowledgement_batches or not hasattr(request, "max_records")
            ):
                try:
                    led_partition(node, call, partition)
                    for batch in one.acknowledgement_batches:
                        _add_batch(valid.setdefault(partition, []), batch, highest)
                        yield 3 + len(batch.acknowledge_types)
                    if partition not in valid:
                        errors[partition] = ErrorCode.none
                except KafkaError as refused:
                    errors[partition] = refused.code
                    valid.pop(partition, None)
            yield 15
        yield 1
    return errors, Task(node.dispatcher.acknowledge(session, valid))


def _add_batch(parsed: list[Acknowledgement], batch: Any, highest: AcknowledgeType) -> None:
    """A batch has one type for all of its offsets, or one for each. Raises KafkaError(INVALID_REQUEST)."""
    first, count, types = (
        batch.first_offset,
        batch.last_offset + 1 - batch.first_offset,
        batch.acknowledge_types,
    )
    if count < 1 or first < (parsed[-1][1] if parsed else 0):
        raise _invalid("acknowledgement batches must be in ascending order")
    if len(types) not in (1, count) or min(types) < 0 or max(types) > highest:
        raise _invalid("invalid acknowledge types")
    for kind, same in groupby(types):
        end = first + (count if len(types) == 1 else len(list(same)))
        parsed.append((first, end, AcknowledgeType(kind)))
        first = end


def _answer(
    node: NodeContext,
    call: Call,
    session: ShareSession,
    request: ShareRequest,
    results: dict[PartitionId, Fields],
) -> Steps[None]:
    if request.share_session_epoch == FINAL_EPOCH:
        yield from result_of(partial(node.dispatcher.close, session))
    topics: dict[UUID, list[Fields]] = {}
    hints = []
    for (topic_id, index), result in results.items():
        codes = result.get("error_code"), result.get("acknowledge_error_code")
        if ErrorCode.not_leader_or_follower in codes and (topic := node.topics.get_by_id(topic_id)):
            hint = FetchPartitionResult(index)
            leader_hints.name_leader(node.cluster, topic.partitions[index], hint)
            result["current_leader"] = {"leader_id": hint.leader_id, "leader_epoch": hint.leader_epoch}
            if hint.leader_id != NO_NODE:
                hints.append(hint)
        topics.setdefault(topic_id, []).append({"partition_index": index, **result})
        yield 5
    endpoints = leader_hints.endpoints(node.cluster, call.caller.listener, hints) if hints else ()
    call.answer(
        acquisition_lock_timeout=node.settings.share(session.group_id).lock_duration_ms,
        responses=(
            {"topic_id": topic_id, "partitions": partitions} for topic_id, partitions in topics.items()
        ),
        node_endpoints=[
            {"node_id": one.node_id, "host": one.host, "port": one.port, "rack": one.rack}
            for one in endpoints
        ],
    )


def _invalid(message: str) -> KafkaError:
    return KafkaError(ErrorCode.invalid_request, message)
