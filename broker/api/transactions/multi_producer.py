"""sealog's API for multi-producer transactions (T10): enlist, commit, abort, extend and describe."""

from __future__ import annotations

from msgspec.structs import replace

from broker.api.waits import await_deletions, catch_up_on_topics
from broker.coordinator.offset_participant import group_id_too_long
from broker.coordinator.shard import CoordinatorShard
from broker.groups.pending_offsets import Offset, PartitionId
from broker.net.call import Call, Steps, stepwise
from txn.core.identities import MAX_NAME_BYTES
from txn.multi_producer.state import GroupOutcome
from txn.records import State
from wire.admin import multi_producer as messages
from wire.errors import ErrorCode, KafkaError


@stepwise
def handle(node: CoordinatorShard, call: Call, request: messages.Request) -> Steps[None]:
    def reply(result: GroupOutcome | KafkaError) -> None:
        call.answer_private(result if isinstance(result, KafkaError) else _response(result, result.repeated))

    groups = node.coordinator.multi_producer
    at = (request.sink, request.batch, request.attempt)
    match request:
        case messages.Enlist() if not _belongs_to(request.sink, request.member):
            reply(
                KafkaError(
                    ErrorCode.invalid_request,
                    f"{request.member.transactional_id!r} cannot be a member of sink {request.sink!r}: use a "
                    f"transactional id that begins with {request.sink + messages.MEMBER_SEPARATOR!r}",
                )
            )
        case messages.Enlist():
            groups.enlist(*at, request.generation, request.timeout_ms, _winner(request.member), reply)
        case messages.Commit() if request.offsets:
            try:
                offsets = yield from _offsets(node, request)
            except KafkaError as refused:
                reply(refused)
                return
            node.sink_offsets.commit(
                *at,
                list(map(_winner, request.members)),
                offsets,
                reply,
                request.fingerprint,
                max_timeout_ms=node.config.transaction_max_timeout_ms,
                owner=call.caller.owner,
            )
        case messages.Commit():
            groups.commit(
                *at, list(map(_winner, request.members)), reply, request.fingerprint, call.caller.owner
            )
        case messages.Abort():
            groups.abort(*at, reply)
        case messages.Extend():
            groups.extend(*at, request.timeout_ms, reply)
        case messages.Describe():
            _describe(node, call, request)


def refuse(call: Call, request: messages.Request, code: ErrorCode) -> None:
    message = f"this node cannot coordinate sink {request.sink!r} at the moment"
    call.answer_private(KafkaError(code, message))


def _belongs_to(sink: str, member: messages.Member) -> bool:
    """Whether the member has the sink's coordinator for any number of shards, and not just by chance."""
    return messages.coordinator_key(member.transactional_id) == messages.coordinator_key(sink)


def _winner(member: messages.Member) -> tuple[str, int, int]:
    return member.transactional_id, member.producer_id, member.epoch


def _offsets(node: CoordinatorShard, request: messages.Commit) -> Steps[dict[str, dict[PartitionId, Offset]]]:
    yield from await_deletions(node)
    yield from catch_up_on_topics(node, ((one.topic, one.partition) for one in request.offsets))
    by_group: dict[str, dict[PartitionId, Offset]] = {}
    for one in request.offsets:
        partition = node.topics.partition(node.topics.get(one.topic), one.partition)
        if len(one.group) > MAX_NAME_BYTES:
            raise group_id_too_long()
        if len(one.metadata.encode()) > node.config.limits.offset_metadata_bytes:
            raise KafkaError(ErrorCode.offset_metadata_too_large)
        offset = Offset(one.offset, one.leader_epoch, one.metadata)
        by_group.setdefault(one.group, {})[partition.topic_id, one.partition] = offset
        yield 5
    return by_group


def _describe(node: CoordinatorShard, call: Call, request: messages.Describe) -> None:
    sink, groups = request.sink, node.coordinator.multi_producer
    last = groups.last_done(sink)
    undecided = tuple(
        messages.Undecided(
            batch=group.batch,
            attempt=group.attempt,
            members=len(group.members),
            voted=sum(one.state is State.PREPARED for one in group.members.values()),
            deadline_ms=group.deadline_ms,
        )
        for group in groups
        if group.sink == sink
    )
    found = _response(last, repeated=True) if last is not None else messages.Response()
    topics = map(node.topics.get_by_id, request.topic_ids)
    former_ids = zip(*(topic.former_ids if topic is not None else () for topic in topics), strict=False)
    call.answer_private(replace(found, undecided=undecided, former_ids=tuple(former_ids)))


def _response(done: GroupOutcome, repeated: bool) -> messages.Response:
    return messages.Response(
        batch=done.batch,
        attempt=done.attempt,
        members=done.members,
        repeated=repeated,
        fingerprint=done.fingerprint,
    )
