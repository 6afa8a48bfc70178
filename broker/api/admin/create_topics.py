"""CreateTopics (key 19; KIP-4, KIP-464 for the defaults, KIP-525 for the settings in the response)."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any, Final

from broker.api.admin import assignments
from broker.api.admin.configs.describe_configs import config_fields, topic_entries
from broker.api.waits import Countdown
from broker.controller.controller import Controller
from broker.metadata.assignment import Assignment
from broker.net.call import Call, Fields, Steps, error_fields, stepwise
from broker.net.pacing import CREATE_TOPIC_COST_US
from broker.replicas.topics import ReplicatedTopic
from wire.errors import ErrorCode, KafkaError
from wire.request_types import CreateTopicsCreatableTopic, CreateTopicsRequest

CONFIGS_VERSION: Final = 5
TOPICS_PER_COMMIT: Final = 100
"""Every node applies the records of one metadata commit in one event-loop iteration."""


@stepwise
def handle(node: Controller, call: Call, request: CreateTopicsRequest) -> Steps[None]:
    results: list[Any] = []
    times = Counter(topic.name for topic in request.topics)
    pending = Countdown(lambda: call.answer(topics=results))

    def created(name: str, result: ReplicatedTopic | KafkaError) -> None:
        results.append(
            _refused(name, result) if isinstance(result, KafkaError) else _created(node, call, result)
        )
        pending.arrive()

    for number, (name, wanted) in enumerate({topic.name: topic for topic in request.topics}.items(), 1):
        yield 20 + 5 * len(wanted.configs)
        try:
            if times[name] > 1:
                raise KafkaError(ErrorCode.invalid_request, f"topic {name!r} is named more than once")
            assignment = _assignment(node, wanted)
            if assignment:
                partitions, factor = len(assignment), len(assignment[0])
            else:
                partitions = (
                    node.config.num_partitions if wanted.num_partitions == -1 else wanted.num_partitions
                )
                factor = node.cluster.replication_factor(wanted.replication_factor)
            settings = {setting.name: setting.value for setting in wanted.configs}
            if request.validate_only:
                checked = node.topics.check_new(name, partitions, settings, call.caller.owner)
                results.append(_result(node, call, name, None, partitions, factor, checked))
                continue
        except KafkaError as refused:
            results.append(_refused(name, refused))
            continue
        pending.expect()
        node.topics.create(
            name, partitions, settings, partial(created, name), factor, assignment, owner=call.caller.owner
        )
        yield CREATE_TOPIC_COST_US + 10 * max(partitions, 0)
        if number % TOPICS_PER_COMMIT == 0:
            yield lambda resume: node.store.when_durable(node.store.lsn, lambda _: resume())
    pending.arrive()


def _assignment(node: Controller, wanted: CreateTopicsCreatableTopic) -> Assignment:
    """Return the replicas of each partition in partition order, or nothing if the request leaves that open."""
    if not wanted.assignments:
        return ()
    if wanted.num_partitions != -1 or wanted.replication_factor != -1:
        raise KafkaError(
            ErrorCode.invalid_request, "with an assignment, num_partitions and replication_factor must be -1"
        )
    by_index = {one.partition_index: tuple(one.broker_ids) for one in wanted.assignments}
    indexes = range(len(wanted.assignments))
    if by_index.keys() != set(indexes):
        raise KafkaError(
            ErrorCode.invalid_replica_assignment,
            "the assignment must list each partition once, starting at 0",
        )
    assignment = [by_index[index] for index in indexes]
    assignments.check(node, assignment, len(assignment[0]))
    return assignment


def _created(node: Controller, call: Call, topic: ReplicatedTopic) -> Any:
    factor = len(node.cluster.leadership(topic.partitions[0]).replicas)
    return _result(node, call, topic.name, topic.id, len(topic.partitions), factor, topic.config)


def _result(
    node: Controller,
    call: Call,
    name: str,
    topic_id: Any,
    partitions: int,
    factor: int,
    settings: dict[str, str],
) -> Fields:
    entries = topic_entries(node, settings) if call.version >= CONFIGS_VERSION else ()
    return {
        "name": name,
        "topic_id": topic_id,
        "num_partitions": partitions,
        "replication_factor": factor,
        "configs": (config_fields(entry) for entry, _ in entries),
    }


def _refused(name: str, error: KafkaError) -> Fields:
    return {"name": name, "topic_id": None, "configs": (), **error_fields(error)}
