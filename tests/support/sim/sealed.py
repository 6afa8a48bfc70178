"""Reads the sealed segments and sidecars on a simulated node's disk, as an external reader would."""

from __future__ import annotations

from pathlib import Path

from storage.log.sealed import NotSealed, SealedSegment
from storage.segment.format import sidecar_path
from tests.support.sim.layout import directory_of, segment_paths, topic_directories
from tests.support.sim.node import SimNode
from wire.records.encoding import iterate_records


def sidecars(world: SimNode) -> list[str]:
    """Return the paths of all sidecar files, including incomplete ones."""
    return sorted(
        f"{directory}/{name}"
        for directory in topic_directories(world)
        for name in world.disk.list(directory)
        if ".settled" in name
    )


def sealed_paths(world: SimNode) -> list[str]:
    found = []
    for path in segment_paths(world):
        try:
            with SealedSegment(world.disk, path):
                found.append(path)
        except NotSealed:
            continue
    return found


def all_resolved(world: SimNode) -> bool:
    """Whether every sealed segment has a sidecar and no other sidecar exists."""
    return sidecars(world) == [sidecar_path(path) for path in sealed_paths(world)]


def committed_values(segment: SealedSegment, partition: int, start: int = 0) -> list[bytes]:
    """Return the values of a partition that are committed according to the segment's sidecar."""
    return [
        record.value or b""
        for batch in (segment.committed(partition, start) if partition in segment.partitions else ())
        for record in iterate_records(batch.data)
        if record.offset >= start
    ]


def committed_on_disk(world: SimNode, partition: int) -> list[bytes]:
    """Return the `committed_values` of all sealed segments of the partition's range in offset order."""
    found: list[tuple[int, list[bytes]]] = []
    for path in sealed_paths(world):
        if path.startswith(directory_of(world, "t", partition)):
            with SealedSegment(world.disk, path) as segment:
                if partition in segment.partitions and segment.partitions[partition].runs:
                    start = segment.partitions[partition].start_offset
                    found.append((start, committed_values(segment, partition)))
    return [value for _, values in sorted(found) for value in values]


def export(world: SimNode, root: Path) -> Path:
    """Copy the current content of the simulated disk to a real directory."""

    def walk(folder: str) -> None:
        (root / folder).mkdir(parents=True, exist_ok=True)
        for name in world.disk.list(folder):
            path = f"{folder}/{name}" if folder else name
            try:
                (root / path).write_bytes(world.disk.content(path))
            except IsADirectoryError:
                walk(path)

    walk("")
    return root
