"""AlterPartitionReassignments (key 45) and ListPartitionReassignments (key 46): move replicas between nodes (KIP-455).

The checks and error codes follow Kafka's ReplicationControlManager.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import Any, Final

from broker.api.waits import result_of
from broker.controller.controller import Controller
from broker.metadata.assignment import replica_list_problem
from broker.metadata.desired import Progress
from broker.net.call import Call, Fields, Steps, error_fields, once_each, stepwise
from broker.replicas.topics import ReplicatedTopic
from wire.errors import ErrorCode, KafkaError
from wire.request_types import AlterPartitionReassignmentsRequest, ListPartitionReassignmentsRequest

_PARTITION_COST_US: Final = 25
_TOPIC_COST_US: Final = 1_000
"""Reading and writing the reassignments of one topic."""


@stepwise
def alter(node: Controller, call: Call, request: AlterPartitionReassignmentsRequest) -> Steps[None]:
    """Start, replace or cancel reassignments. The response is sent when they are durable, before replicas move."""
    may_resize = getattr(request, "allow_replication_factor_change", True)
    # If a partition is named twice, the last entry counts.
    wanted: dict[str, dict[int, tuple[int, ...] | None]] = {}
    for entry in request.topics:
        targets = wanted.setdefault(entry.name, {})
        yield 5
        for one in entry.partitions:
            targets[one.partition_index] = one.replicas
            yield 5
    errors: dict[str, dict[int, KafkaError]] = {}
    for name, targets in wanted.items():
        errors[name] = yield from _alter_topic(node, name, targets, may_resize=may_resize)

    def topic_result(name: str) -> Fields:
        partitions = ({"partition_index": at, **error_fields(errors[name].get(at))} for at in wanted[name])
        return {"name": name, "partitions": partitions}

    call.answer(
        allow_replication_factor_change=may_resize,
        error_code=ErrorCode.none,
        error_message=None,
        responses=(topic_result(name) for name in wanted),
    )


def _alter_topic(
    node: Controller, name: str, targets: dict[int, tuple[int, ...] | None], *, may_resize: bool
) -> Steps[dict[int, KafkaError]]:
    """Apply the valid targets of one topic in one write, and return the errors by partition index."""
    topic = node.topics.get(name)
    yield _PARTITION_COST_US
    if topic is None:
        unknown = KafkaError(ErrorCode.unknown_topic_or_partition, "the topic does not exist")
        return dict.fromkeys(targets, unknown)
    pending = _by_partition(node.layouts.reassignments(topic))
    eligible = node.layouts.eligible_nodes()
    yield _TOPIC_COST_US
    errors, accepted = {}, {}
    for index, replicas in targets.items():
        try:
            _check(node, topic, index, replicas, pending.get(index), eligible, may_resize=may_resize)
            accepted[index] = replicas
        except KafkaError as refused:
            errors[index] = refused.with_traceback(None)
        yield _PARTITION_COST_US + len(replicas or ()) // 10
    # Checked in the same step as the write, because a reassignment may finish at any time.
    cancellable = _by_partition(node.layouts.reassignments(topic, cancellable=True))
    too_late = KafkaError(ErrorCode.no_reassignment_in_progress, "the partition is not being reassigned")
    for index in accepted.keys() - cancellable.keys():
        if accepted[index] is None:
            errors[index] = too_late
            del accepted[index]
    if not accepted:
        return errors
    error = yield from result_of(partial(node.layouts.reassign, topic, accepted))
    return errors if error is None else errors | dict.fromkeys(accepted, error)


def _check(
    node: Controller,
    topic: ReplicatedTopic,
    index: int,
    replicas: tuple[int, ...] | None,
    pending: Progress | None,
    eligible: Collection[int],
    *,
    may_resize: bool,
) -> None:
    """Raise the KafkaError for a partition that cannot be reassigned as requested."""
    partition = node.topics.partition(topic, index)
    if replicas is None:
        return
    if problem := replica_list_problem(replicas, eligible, node.cluster.down_nodes()):
        raise KafkaError(ErrorCode.invalid_replica_assignment, problem)
    if not may_resize:
        factor = len(pending.target if pending else node.cluster.leadership(partition).replicas)
        if len(replicas) != factor:
            raise KafkaError(
                ErrorCode.invalid_replication_factor,
                f"the request would change the replication factor from {factor} to {len(replicas)}",
            )


def _by_partition(pending: Sequence[Progress]) -> dict[int, Progress]:
    found: dict[int, Progress] = {}
    for one in pending:
        found |= dict.fromkeys(range(one.first, one.last + 1), one)
    return found


def list_pending(node: Controller, call: Call, request: ListPartitionReassignmentsRequest) -> None:
    """List the reassignments in progress. Unknown topics and partitions are left out, as in Kafka."""

    def describe(name: str, indexes: Collection[int] | None) -> Any:
        topic = node.topics.get(name) if call.visibility.topic(name) else None
        pending = _by_partition(node.layouts.reassignments(topic)) if topic is not None else {}
        call.meter.spent_us += _TOPIC_COST_US if pending else 5
        listed = sorted(pending if indexes is None else pending.keys() & indexes)
        if not listed:
            return None
        partitions = (
            {
                "partition_index": index,
                "replicas": pending[index].target + pending[index].removing,
                "adding_replicas": pending[index].adding,
                "removing_replicas": pending[index].removing,
            }
            for index in listed
        )
        return {"name": name, "partitions": partitions}

    def topics() -> Iterator[Any]:
        if request.topics is None:
            yield from (describe(topic.name, None) for topic in list(node.topics))
        else:
            yield from once_each(request.topics, lambda one: describe(one.name, one.partition_indexes))

    call.answer(error_code=ErrorCode.none, error_message=None, topics=topics())
