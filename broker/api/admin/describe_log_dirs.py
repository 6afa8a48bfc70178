"""DescribeLogDirs (key 35; KIP-113): the data directory, and the size of each replica on this node."""

from __future__ import annotations

from typing import Any

from broker.api.context import NodeContext
from broker.net.call import Call
from wire.errors import ErrorCode


def handle(node: NodeContext, call: Call, request: Any) -> None:
    """Sizes are of the partitions' entries; segments are shared by the partitions of a range, preallocated space and
    indexes are nobody's. Free space is not reported."""
    if request.topics is None:
        wanted = [(topic, topic.partitions) for topic in node.topics]
    else:
        wanted = []
        for one in request.topics:
            topic = node.topics.get(one.topic)
            if topic is not None:
                count = len(topic.partitions)
                partitions = [topic.partitions[index] for index in one.partitions if 0 <= index < count]
                wanted.append((topic, partitions))
    view = node.cluster
    wanted = [
        (topic, [one for one in partitions if view.node_id in view.leadership(one).replicas])
        for topic, partitions in wanted
    ]
    topics = tuple(
        call.build(
            "DescribeLogDirsTopic",
            name=topic.name,
            partitions=tuple(
                call.build(
                    "DescribeLogDirsPartition",
                    partition_index=partition.index,
                    partition_size=partition.size_bytes,
                    offset_lag=0,
                    is_future_key=False,
                )
                for partition in partitions
            ),
        )
        for topic, partitions in wanted
        if partitions
    )
    call.answer(
        error_code=ErrorCode.none,
        results=(
            call.build(
                "DescribeLogDirsResult",
                error_code=ErrorCode.none,
                log_dir=node.config.data,
                topics=topics,
                total_bytes=-1,
                usable_bytes=-1,
            ),
        ),
    )
