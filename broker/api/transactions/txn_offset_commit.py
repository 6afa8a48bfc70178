"""TxnOffsetCommit (key 28; KIP-447): consumer offsets that take effect when the transaction commits."""

from __future__ import annotations

from broker.api.context import CoordinatorContext
from broker.api.groups.offset_commit import Codes, check_offsets, empty_group_error
from broker.api.transactions.txn_errors import code_for
from broker.net.call import Call, Steps, stepwise
from wire.errors import ErrorCode, KafkaError
from wire.request_types import TxnOffsetCommitRequest

IMPLICIT_ADD_VERSION = 5
MEMBER_VERSION = 3


@stepwise
def handle(node: CoordinatorContext, call: Call, request: TxnOffsetCommitRequest) -> Steps[None]:
    checked = yield from check_offsets(node, request.topics)
    refused = ErrorCode.none if request.group_id else ErrorCode.invalid_group_id
    if refused is ErrorCode.none and call.version >= MEMBER_VERSION:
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
        refused = empty_group_error(node, request.group_id, refused)
    codes, offsets = checked.accepted(node, refused)
    if not offsets:
        _answer(call, request, codes)
        return

    def reply(error: KafkaError | None) -> None:
        if error is not None:
            code = code_for(call, error.code)
            if (
                code is ErrorCode.transaction_abortable
                and call.version >= IMPLICIT_ADD_VERSION
                and request.member_id
            ):
                # Plain clients abort and continue on either error, but Kafka Streams 4.3 only on this one.
                code = ErrorCode.illegal_generation
            for at, known in codes.items():
                if known is ErrorCode.none:
                    codes[at] = code
        _answer(call, request, codes)

    node.coordinator.admission.commit_offsets(
        request.transactional_id,
        request.producer_id,
        request.producer_epoch,
        request.group_id,
        offsets,
        reply,
        implicit=call.version >= IMPLICIT_ADD_VERSION,
        again=lambda: handle(node, call, request),
    )


def refuse_all(call: Call, request: TxnOffsetCommitRequest, code: ErrorCode) -> None:
    """Respond with `code` for every offset."""
    at = ((topic.name, one.partition_index) for topic in request.topics for one in topic.partitions)
    _answer(call, request, dict.fromkeys(at, code))


def _answer(call: Call, request: TxnOffsetCommitRequest, codes: Codes) -> None:
    call.answer(
        topics=(
            call.build(
                "TxnOffsetCommitResponseTopic",
                name=topic.name,
                partitions=(
                    call.build(
                        "TxnOffsetCommitResponsePartition",
                        partition_index=one.partition_index,
                        error_code=codes[(topic.name, one.partition_index)],
                    )
                    for one in topic.partitions
                ),
            )
            for topic in request.topics
            if topic.partitions
        )
    )
