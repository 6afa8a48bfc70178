"""Splits, merges and seals the ranges of a simulated node, and compares their segments with the files on its disk."""

from __future__ import annotations

from broker.metadata.records import directory
from storage.log.replicated.replica import RangeReplica
from storage.segment.format import SEGMENT_SUFFIX
from tests.support.sim.node import SimNode
from wire.admin import layouts
from wire.apis import ApiKey


class Change:
    """A SEALOG_LAYOUT request on a connection of its own. The event loop does not run until `wait`."""

    def __init__(self, world: SimNode, request: layouts.Request) -> None:
        self._client = world.client()
        self._number = self._client.send_private(ApiKey.SEALOG_LAYOUT, request)

    @property
    def is_answered(self) -> bool:
        return self._number in self._client.answers

    def wait(self) -> layouts.Response:
        response: layouts.Response = self._client.wait(self._number)
        return response

    def done(self) -> layouts.Response:
        """Wait for the response, which must not be an error."""
        response = self.wait()
        assert not response.error, response
        return response


def start_split(world: SimNode, *at: int, topic: str = "t") -> Change:
    return Change(world, layouts.Split(topic=topic, at=at))


def start_merge(world: SimNode, first: int, last: int, *, topic: str = "t") -> Change:
    return Change(world, layouts.Merge(topic=topic, first=first, last=last))


def start_seal(world: SimNode, partition: int, *, topic: str = "t") -> Change:
    return Change(world, layouts.Seal(topic=topic, partition=partition))


def describe_layout(world: SimNode, topic: str = "t") -> layouts.Response:
    return Change(world, layouts.Describe(topic=topic)).done()


def split(world: SimNode, *at: int, topic: str = "t") -> None:
    """Split, and wait until the parents are deleted. No transaction may be open in them."""
    start_split(world, *at, topic=topic).done()
    finish_changes(world)


def seal(world: SimNode, partition: int = 0, *, topic: str = "t") -> None:
    """Seal the active segment of a partition's range, and wait until all earlier segments have their footers."""
    start_seal(world, partition, topic=topic).done()
    world.scheduler.run_until(
        lambda: all(one.state == "SEALED" for log in replicas(world, topic) for one in log.segments[:-1])
    )


def finish_changes(world: SimNode) -> None:
    """Wait until no split or merge is under way, and the retired ranges have left the node."""
    manager, topics = world.member.replica_manager, world.topics
    world.scheduler.run_until(
        lambda: (
            not topics.changing and manager.hosted.keys() == topics.ranges.keys() and not manager.deleting
        ),
        max_ms=30_000,
    )


def replicas(world: SimNode, topic: str = "t") -> list[RangeReplica]:
    """Return the logs that serve a topic, in partition order."""
    found = world.topics.get(topic)
    assert found is not None
    return list(dict.fromkeys(partition.log for partition in found.partitions))


def directory_of(world: SimNode, topic: str = "t", partition: int = 0) -> str:
    """Return the directory of the range that serves a partition."""
    return world.topics.partition(world.topics.get(topic), partition).log.directory


def topic_directories(world: SimNode) -> list[str]:
    """Return all range directories on the disk but those of the coordinator shards."""
    of_shards = {directory(group) for group, record in world.topics.ranges.items() if record.holds_shards}
    return [path for name in world.disk.list("ranges") if (path := f"ranges/{name}") not in of_shards]


def segment_paths(world: SimNode) -> list[str]:
    """Return the paths of all segment files of topics, sorted."""
    return sorted(
        f"{path}/{name}"
        for path in topic_directories(world)
        for name in world.disk.list(path)
        if name.endswith(SEGMENT_SUFFIX)
    )


def segments_in_use(world: SimNode) -> list[str]:
    """Return the paths of the segments that the logs of topics refer to, sorted. Any other file is an orphan."""
    logs = (
        world.topics.replica_of(group) for group, one in world.topics.ranges.items() if not one.holds_shards
    )
    return sorted(segment.path for log in logs if log is not None for segment in log.segments)


def aborted_ranges(world: SimNode, topic: str = "t") -> int:
    """Count the aborted offset ranges that the node remembers for a topic."""
    found = world.topics.get(topic)
    assert found is not None
    return sum(partition.transactions.aborted_count for partition in found.partitions)


def segments_with_records(world: SimNode, topic: str = "t") -> int:
    """Count the segments that take space for records. A log keeps its last sealed segment even if that is empty."""
    assert segment_paths(world) == segments_in_use(world), "no orphan"
    return sum(
        any(index.runs for index in segment.indexes.values())
        for log in replicas(world, topic)
        for segment in log.segments
    )
