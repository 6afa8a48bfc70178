"""DescribeLogDirs (key 35; KIP-113, KIP-827): the data directory, its free space, and this node's replica sizes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from broker.api.context import NodeContext
from broker.net.call import Call
from broker.replicas.topics import ReplicatedTopic
from txn.participant.partition import Partition
from wire.errors import ErrorCode
from wire.request_types import DescribeLogDirsRequest


def handle(node: NodeContext, call: Call, request: DescribeLogDirsRequest) -> None:
    """Serve DescribeLogDirs.

    A size counts only the partition's entries, without preallocated space or indexes.
    """
    space = node.monitor.disk_space()
    topics = (
        {
            "name": topic.name,
            "partitions": (
                {
                    "partition_index": partition.index,
                    "partition_size": partition.size_bytes,
                    "offset_lag": 0,
                    "is_future_key": False,
                }
                for partition in partitions
            ),
        }
        if topic is not None and partitions and call.visibility.topic(topic.name)
        else None
        for topic, partitions in _wanted(node, request)
    )
    call.answer(
        error_code=ErrorCode.none,
        results=[
            {
                "error_code": ErrorCode.none,
                "log_dir": node.config.data,
                "topics": topics,
                "total_bytes": space.total_bytes,
                "usable_bytes": space.free_bytes,
            },
        ],
    )


def _wanted(
    node: NodeContext, request: DescribeLogDirsRequest
) -> Iterator[tuple[ReplicatedTopic | None, Sequence[Partition]]]:
    if request.topics is None:
        yield from ((topic, _local(node, topic.partitions)) for topic in list(node.topics))
        return
    for one in request.topics:
        topic = node.topics.get(one.topic)
        partitions = topic.partitions if topic is not None else []
        count = len(partitions)
        indexes = dict.fromkeys(one.partitions)
        yield topic, _local(node, (partitions[index] for index in indexes if 0 <= index < count))


def _local(node: NodeContext, partitions: Iterable[Partition]) -> list[Partition]:
    """Return the partitions of which this node has a replica."""
    view = node.cluster
    return [one for one in partitions if view.node_id in view.leadership(one).replicas]
