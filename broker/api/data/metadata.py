"""Metadata (key 3): lists brokers, topics and leaders, and creates missing topics if that is allowed."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any
from uuid import UUID

from broker.api.context import NodeOrController
from broker.api.operations import CLUSTER, TOPIC, allowed
from broker.api.waits import Countdown
from broker.config import topic_names
from broker.controller.controller import Controller
from broker.controller.topic_changes import ControllerTopics
from broker.metadata.cluster_view import NO_NODE, on_listener
from broker.net.call import Call, Steps, stepwise
from broker.net.pacing import CREATE_TOPIC_COST_US
from broker.replicas.topics import ReplicatedTopic
from txn.participant.partition import Partition
from wire.errors import ErrorCode, KafkaError
from wire.request_types import MetadataRequest, MetadataRequestTopic

TOPIC_ID_VERSION = 12
"""Versions 10 and 11 have the topic id field, but must still identify topics by name."""
_LEADERSHIP_COST_US = 20


def handle(node: Controller, call: Call, request: MetadataRequest) -> None:
    """Answer on the controller, which creates missing topics if the request and the settings allow it."""
    may_create = node.config.auto_create_topics and getattr(request, "allow_auto_topic_creation", True)
    describe(node, call, request, node.topics if may_create else None)


@stepwise
def describe(
    node: NodeOrController, call: Call, request: MetadataRequest, creator: ControllerTopics | None = None
) -> Steps[None]:
    """Answer from this node's view. A missing topic is created by `creator`, or reported as unknown."""
    wanted, leaders = request.topics, PartitionLeaders(node, call)
    asked = getattr(request, "include_topic_authorized_operations", False)
    cluster_asked = getattr(request, "include_cluster_authorized_operations", False)
    if wanted is None or (not wanted and call.version == 0):
        is_visible = call.visibility.topic
        listed = (_topic(leaders, one, asked) if is_visible(one.name) else None for one in list(node.topics))
        _answer(node, call, listed, cluster_asked)
        return
    if call.version < TOPIC_ID_VERSION and any(
        one.name is None or getattr(one, "topic_id", None) is not None for one in wanted
    ):
        refused = (
            _absent(call, one.name, getattr(one, "topic_id", None), ErrorCode.invalid_request)
            for one in wanted
        )
        call.answer(brokers=(), cluster_id=None, controller_id=-1, topics=refused)
        return
    found: list[Any] = []
    pending = Countdown(lambda: _answer(node, call, found, cluster_asked, names_topics=bool(wanted)))

    def created(name: str, result: ReplicatedTopic | KafkaError) -> None:
        if isinstance(result, KafkaError):
            found.append(_absent(call, name, None, result.code))
        else:
            found.append(_topic(leaders, result, asked))
        pending.arrive()

    # If a request gives both, the topic id takes precedence over the name.
    seen = set()
    for topic_id, name in map(_named, wanted):
        yield 5
        if (topic_id, name) in seen:
            continue
        seen.add((topic_id, name))
        topic = node.topics.get(name) if name is not None else node.topics.get_by_id(topic_id)
        if topic is not None:
            found.append(_topic(leaders, topic, asked))
        elif name is None:
            found.append(_absent(call, None, topic_id, ErrorCode.unknown_topic_id))
        elif not topic_names.is_legal(name):
            found.append(_absent(call, name, None, ErrorCode.invalid_topic_exception))
        elif creator is not None:
            pending.expect()
            creator.create_or_join(
                name, node.config.num_partitions, partial(created, name), call.caller.owner
            )
            yield CREATE_TOPIC_COST_US
        else:
            found.append(_absent(call, name, None, ErrorCode.unknown_topic_or_partition))
    pending.arrive()


def _named(one: MetadataRequestTopic) -> tuple[UUID | None, str | None]:
    topic_id = getattr(one, "topic_id", None)
    return (topic_id, None) if topic_id is not None else (None, one.name)


class PartitionLeaders:
    """Describes the partitions of one response, and holds the response back until their epochs are recorded."""

    def __init__(self, node: NodeOrController, call: Call) -> None:
        self._view = node.cluster
        self._meter = call.meter
        self._down = node.cluster.down_nodes()
        self._epochs: dict[int, int] = {}
        call.confirm_before_answer(partial(node.cluster.epochs.when_recorded, self._epochs))

    def describe(self, partition: Partition) -> dict[str, Any]:
        """Return a partition's fields for Metadata and DescribeTopicPartitions."""
        self._meter.spent_us += _LEADERSHIP_COST_US
        known = self._view.leadership(partition)
        if known.group is not None:
            self._epochs[known.group] = max(known.epoch, self._epochs.get(known.group, 0))
        return {
            "error_code": ErrorCode.none if known.leader != NO_NODE else ErrorCode.leader_not_available,
            "partition_index": partition.index,
            "leader_id": known.leader,
            "leader_epoch": known.epoch,
            "replica_nodes": known.replicas,
            "isr_nodes": known.in_sync,
            "offline_replicas": tuple(replica for replica in known.replicas if replica in self._down),
        }


def _topic(leaders: PartitionLeaders, topic: ReplicatedTopic, asked: bool) -> Any:
    return {
        "error_code": ErrorCode.none,
        "name": topic.name,
        "topic_id": topic.id,
        "partitions": (leaders.describe(partition) for partition in topic.partitions),
        "topic_authorized_operations": allowed(TOPIC, asked),
    }


def _absent(call: Call, name: str | None, topic_id: Any, code: ErrorCode) -> Any:
    if name is None and call.version < 12:
        name = ""
    return {"error_code": code, "name": name, "topic_id": topic_id, "partitions": ()}


def _answer(
    node: NodeOrController, call: Call, topics: Iterable[Any], asked: bool, *, names_topics: bool = False
) -> None:
    view = node.cluster
    # librdkafka's send_offsets_to_transaction hangs for good if its cached group coordinator vanishes from this list
    # (librdkafka issue 5511). Its producers ask for their topics, whereas a tool that lists the cluster names none.
    brokers = view.members.recent_brokers() if names_topics and call.history.is_librdkafka else view.brokers()
    call.answer(
        brokers=[
            {"node_id": one.id, "host": one.host, "port": one.port, "rack": one.rack}
            for one in on_listener(brokers, call.caller.listener)
        ],
        cluster_id=node.cluster_id,
        controller_id=view.controller(),
        topics=topics,
        cluster_authorized_operations=allowed(CLUSTER, asked),
    )
