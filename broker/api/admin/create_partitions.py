"""CreatePartitions (key 37; KIP-195): add partitions to topics. Existing records do not move."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

from broker.api.admin import assignments
from broker.api.waits import Countdown
from broker.controller.controller import Controller
from broker.metadata.assignment import Assignment
from broker.net.call import Call, Steps, error_fields, stepwise
from broker.net.pacing import CREATE_TOPIC_COST_US
from broker.replicas.topics import ReplicatedTopic
from wire.errors import ErrorCode, KafkaError
from wire.request_types import CreatePartitionsRequest, CreatePartitionsTopic


@stepwise
def handle(node: Controller, call: Call, request: CreatePartitionsRequest) -> Steps[None]:
    results: dict[str, Any] = {}
    times = Counter(wanted.name for wanted in request.topics)
    pending = Countdown(lambda: call.answer(results=(results[name] for name in times)))

    def report(name: str, error: KafkaError | None) -> None:
        results[name] = {"name": name, **error_fields(error)}
        pending.arrive()

    for wanted in {wanted.name: wanted for wanted in request.topics}.values():
        yield 10
        pending.expect()
        name = wanted.name
        try:
            if times[name] > 1:
                raise KafkaError(ErrorCode.invalid_request, f"topic {name!r} is named more than once")
            topic = node.topics.get(name)
            if topic is None:
                raise KafkaError(ErrorCode.unknown_topic_or_partition, f"topic {name!r} does not exist")
            node.topics.check_growth(topic, wanted.count, call.caller.owner)
            assignment = _assignment(node, topic, wanted)
        except KafkaError as refused:
            report(name, refused)
            continue
        if request.validate_only:
            report(name, None)
        else:
            node.topics.grow(topic, wanted.count, partial(report, name), assignment, call.caller.owner)
            yield CREATE_TOPIC_COST_US + 10 * wanted.count
    pending.arrive()


def _assignment(node: Controller, topic: ReplicatedTopic, wanted: CreatePartitionsTopic) -> Assignment:
    """Return the replicas of each new partition, or nothing if the request leaves that open. Raises KafkaError."""
    ranges, limit = node.topics.range_count(topic), node.config.limits.ranges_per_topic
    if wanted.assignments is None:
        if ranges >= limit:
            raise KafkaError(
                ErrorCode.invalid_partitions,
                f"new partitions need a new range, and topic {topic.name!r} has its limit of {limit} "
                "(limits.ranges_per_topic): merge some with `sealog merge`",
            )
        return ()
    added = wanted.count - len(topic.partitions)
    if len(wanted.assignments) != added:
        raise KafkaError(
            ErrorCode.invalid_replica_assignment,
            f"{added} partitions are added, but the assignment lists {len(wanted.assignments)}",
        )
    assignment = [tuple(one.broker_ids) for one in wanted.assignments]
    factor = len(node.cluster.leadership(topic.partitions[0]).replicas)
    assignments.check(node, assignment, factor, ranges)
    return assignment
