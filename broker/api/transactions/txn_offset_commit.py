"""TxnOffsetCommit (key 28; KIP-447): consumer offsets that take effect when the transaction commits.

For a share group, each offset's metadata lists the records that the transaction acknowledges.
"""

from __future__ import annotations

from functools import partial

from broker.api.groups.offset_commit import (
    CheckedOffsets,
    Codes,
    answer_partitions,
    check_offsets,
    empty_group_error,
)
from broker.api.transactions.txn_errors import code_for
from broker.api.waits import outcome_of, pause, result_of
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call, Steps, stepwise
from raftish.tasks import Task
from txn.core.identities import wrong_producer
from txn.keys import TxnKey
from wire.errors import ErrorCode, KafkaError
from wire.request_types import TxnOffsetCommitRequest

IMPLICIT_ADD_VERSION = 5
MEMBER_VERSION = 3


@stepwise
def handle(node: CoordinatorShard, call: Call, request: TxnOffsetCommitRequest) -> Steps[None]:
    """Join the transaction and record the offsets.

    Every check is repeated after each wait, because the consumer group may have rebalanced meanwhile (KIP-447).
    """
    is_queue = node.queues.takes(request.group_id)
    checked = yield from check_offsets(node, request.topics, call.caller.owner, are_lists=is_queue)
    name, group_id = request.transactional_id, request.group_id
    if is_queue and not (yield from _learn_log_ends(node, group_id, checked)):
        answer_partitions(call, request, checked.codes, ErrorCode.coordinator_load_in_progress)
        return
    producer = request.producer_id, request.producer_epoch
    implicit = call.version >= IMPLICIT_ADD_VERSION
    participant = node.participant
    joined: TxnKey | None = None  # The offsets must not enter the producer's next transaction after a wait.
    while True:
        codes, offsets = checked.accepted(node, _validate(node, call, request, checked, is_queue))
        reply = partial(_reply, call, request, codes)
        if not offsets:
            reply(None)
            return
        writer = participant.writer(producer, group_id)
        if writer is None:
            error = yield from result_of(
                partial(participant.join, name, producer, group_id, implicit=implicit)
            )
            if error is not None:
                reply(error)
                return
            continue
        if writer.transactional_id != name:
            reply(wrong_producer(name, request.producer_id))
            return
        if joined not in (None, writer.key):
            reply(
                KafkaError(
                    ErrorCode.invalid_txn_state, f"the transaction of {name!r} ended while its offsets waited"
                )
            )
            return
        if node.is_active_leader:
            participant.hold(writer, group_id, offsets, reply)
            return
        joined = writer.key
        yield pause(node.scheduler)


def _learn_log_ends(node: CoordinatorShard, group_id: str, checked: CheckedOffsets) -> Steps[bool]:
    """Ask the leaders about offsets that seem to be beyond their logs (Q6). Returns whether all have answered."""
    queues = node.queues.of(group_id)
    unsure = [
        queues[at] for at, one in checked.offsets.items() if at in queues and one.offset > queues[at].log[1]
    ]
    return not unsure or (yield from outcome_of(Task(node.refresh_logs(unsure)))) == set(unsure)


def _validate(
    node: CoordinatorShard,
    call: Call,
    request: TxnOffsetCommitRequest,
    checked: CheckedOffsets,
    is_queue: bool,
) -> ErrorCode:
    """Return the consumer group's verdict on the member that the request names."""
    if not request.group_id:
        return ErrorCode.invalid_group_id
    if node.queues.takes(request.group_id) != is_queue:
        return ErrorCode.coordinator_load_in_progress  # The group has changed its type during a wait.
    if call.version < MEMBER_VERSION or is_queue:
        return ErrorCode.none
    refused = node.groups.validate_offset_commit(
        request.group_id,
        request.generation_id,
        request.member_id,
        request.group_instance_id,
        now_ms=node.scheduler.monotonic_ms(),
        transactional=True,
        partitions=checked.partitions(),
    )
    node.arm_group_timer()
    return empty_group_error(node, request.group_id, refused)


def _reply(call: Call, request: TxnOffsetCommitRequest, codes: Codes, error: KafkaError | None) -> None:
    code = ErrorCode.none if error is None else code_for(call, error.code)
    if code is ErrorCode.transaction_abortable and call.version >= IMPLICIT_ADD_VERSION and request.member_id:
        # Plain clients abort and continue on either error, but Kafka Streams 4.3 only on this one.
        code = ErrorCode.illegal_generation
    answer_partitions(call, request, codes, code)
