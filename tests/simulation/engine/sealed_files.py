"""Compares what an external reader finds in sealed segments (`storage.log.sealed`) with what consumers read."""

from __future__ import annotations

from typing import Any

from broker.metadata.records import directory
from storage.log.sealed import NotSealed, SealedSegment
from tests.simulation.actors.actor import PADDING
from tests.simulation.engine.machine import Machine
from tests.simulation.history import FinalEnds, FinalRead
from wire.records.encoding import iterate_records


def check_sealed(machine: Machine, finals: list[Any], leave_out: tuple[str, ...]) -> tuple[int, list[str]]:
    """Check the committed records of each resolved segment. Return the segment count and the mismatches."""
    disk = machine.disk
    reads = {
        (one.topic, one.partition): one for one in finals if isinstance(one, FinalRead) and one.committed
    }
    starts = {(one.topic, one.partition): one.log_start for one in finals if isinstance(one, FinalEnds)}
    count, wrong = 0, []
    for group, served in sorted(machine.member.topics.ranges.items()):
        for name in disk.list(directory(group)):
            if not name.endswith(".seg"):
                continue
            try:
                segment = SealedSegment(disk, f"{directory(group)}/{name}")
            except NotSealed:
                continue
            with segment:
                if segment.settled is None or segment.topic in leave_out:
                    continue
                count += 1
                for partition, index in sorted(segment.partitions.items()):
                    final = reads.get((segment.topic, partition))
                    # A child range has its own link to a segment of its parent, and settles only its own partitions.
                    if final is None or not index.runs or not served.first <= partition <= served.last:
                        continue
                    first = max(index.start_offset, starts[segment.topic, partition])
                    expected = [record for record in final.records if first <= record[0] < index.end_offset]
                    found = _committed(segment, partition, index.start_offset, first)
                    if found != expected:
                        wrong.append(f"{segment.path}, partition {partition}: {found} instead of {expected}")
    return count, wrong


def _committed(segment: Any, partition: int, start: int, first: int) -> list[tuple[int, str]]:
    return [
        (record.offset, (record.value or b"").partition(PADDING)[0].decode())
        for batch in segment.committed(partition, start)
        for record in iterate_records(batch.data)
        if record.offset >= first
    ]
