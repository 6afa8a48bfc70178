"""Helpers that seal the segments of a simulated node and compare its layouts with the files on its disk."""

from __future__ import annotations

from storage.segment.format import segment_name
from tests.support.sim.node import SimNode


def seal(world: SimNode, partition: int = 0, *, topic: str = "t") -> None:
    """Seal the active segment of a partition's range, and wait until all earlier segments have their footers."""
    found = world.node.topics.get(topic)
    assert found is not None
    answers: list[object] = []
    world.node.layouts.seal(found, partition, answers.append)
    world.scheduler.run_until(lambda: bool(answers))
    world.scheduler.run_until(
        lambda: all(one.state == "SEALED" for log in found.ranges for one in log.segments[:-1])
    )


def files_on_disk(world: SimNode) -> list[str]:
    """Return the names of all segment files on the disk."""
    return sorted(
        path
        for folder in world.disk.list("topics")
        for path in world.disk.list(f"topics/{folder}")
        if path.endswith(".seg")
    )


def files_named(world: SimNode) -> list[str]:
    """Return the segment file names that the layouts refer to, assuming that no segment was compacted."""
    return sorted(segment_name(segment_id) for segment_id in world.node.topics.segment_topics())
