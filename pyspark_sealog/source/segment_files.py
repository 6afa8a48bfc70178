"""Finds sealed segment files and reads their committed records, without a broker.

The result is what a read_committed consumer would get: no aborted transactions, and nothing below the log start.
Compaction can leave the same offsets in several files; each offset is then read from one of them. Segments at the end
of the log that are not sealed, or have no `.settled` file with their transaction outcomes yet, are skipped.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from pyspark_sealog.client.decode import Batch
from pyspark_sealog.client.partitions import OffsetRange
from pyspark_sealog.errors import DataLossError, SealogError
from storage.log.sealed import NotResolved, NotSealed, SealedSegment, log_starts_in, open_sealed
from storage.segment.format import SEGMENT_SUFFIX, CorruptLog
from storage.segment.log_starts import LogStarts
from wire.client.metadata import TopicPartition
from wire.records.batch import BATCH_HEADER_SIZE, parse_header

_log = logging.getLogger(__name__)

_BATCHES_BYTES = 8 * 1024 * 1024
"""Batches are passed to the decoder in groups of this size."""


class SegmentRange(NamedTuple):
    """A range of offsets, and the file to read it from."""

    path: str
    range: OffsetRange


class _Piece(NamedTuple):
    """The offsets that one file holds of one partition."""

    start: int
    end: int
    generation: int
    settled: bool
    path: str


class Topic(NamedTuple):
    """One topic's files. `parts` maps each partition to its readable ranges, in offset order."""

    name: str
    topic_id: uuid.UUID
    parts: dict[int, list[SegmentRange]]
    starts: dict[int, int]
    """The log start offset of each partition."""


def find_topics(paths: Sequence[str], *, fail_on_data_loss: bool) -> list[Topic]:
    """Return the topics whose segments are under `paths`, sorted by name.

    Args:
        paths: Segment files, or directories that are searched recursively, such as a broker's data directory.
        fail_on_data_loss: Whether offsets that are missing between two files are an error or a warning.

    Raises:
        SealogError: There are no segment files, one is damaged, or one that was named explicitly is not readable yet.
        DataLossError: Offsets are missing between two files.
    """
    topics: dict[uuid.UUID, dict[int, list[_Piece]]] = {}
    names: dict[uuid.UUID, str] = {}
    starts: dict[uuid.UUID, dict[int, int]] = {}
    for text in paths:
        path = Path(text)
        if not path.exists():
            raise SealogError(f"option segments: {text} does not exist")
        named = path.is_file()
        files = [path] if named else sorted(path.rglob(f"*{SEGMENT_SUFFIX}"))
        for directory in sorted({file.parent for file in files}):
            stored = _log_starts(directory)
            if stored is not None:
                known = starts.setdefault(stored.topic_id, {})
                for partition, offset in stored.offsets.items():
                    known[partition] = max(offset, known.get(partition, 0))
        for file in files:
            _add(file, named, topics, names)
    if not topics and not any(
        Path(text).is_dir() and any(Path(text).rglob(f"*{SEGMENT_SUFFIX}")) for text in paths
    ):
        raise SealogError(f"option segments: there are no segment files in {', '.join(paths)}")
    found = []
    for topic_id, pieces in topics.items():
        if topic_id not in names:
            continue  # The name comes from a `.settled` file, and this topic has none yet.
        name = names[topic_id]
        log_starts = starts.get(topic_id, {})
        parts = {
            partition: _in_order(
                TopicPartition(name, partition), of_partition, log_starts.get(partition, 0), fail_on_data_loss
            )
            for partition, of_partition in sorted(pieces.items())
        }
        found.append(Topic(name, topic_id, parts, log_starts))
    duplicates = {one.name for one in found if sum(other.name == one.name for other in found) > 1}
    if duplicates:
        raise SealogError(
            f"option segments: found files of different topics with the same name: {', '.join(sorted(duplicates))}"
        )
    return sorted(found, key=lambda one: one.name)


def _log_starts(directory: Path) -> LogStarts | None:
    try:
        return log_starts_in(str(directory))
    except CorruptLog as error:
        raise SealogError(f"option segments: in {directory}: {error}") from error


def _add(
    file: Path, named: bool, topics: dict[uuid.UUID, dict[int, list[_Piece]]], names: dict[uuid.UUID, str]
) -> None:
    try:
        with open_sealed(str(file)) as segment:
            settled = segment.settled
            if settled is None and named:
                raise NotResolved(f"{file.name}: its .settled file with the transaction outcomes is missing")
            header = segment.header
            if settled is not None:
                names[header.topic_id] = settled.owner.topic
            for partition, index in segment.partitions.items():
                # After a split, each range's copy of a segment has a sidecar for that range's partitions only.
                is_covered = settled is None or partition in settled.partitions
                if is_covered and index.end_offset > index.start_offset:
                    topics.setdefault(header.topic_id, {}).setdefault(partition, []).append(
                        _Piece(
                            index.start_offset,
                            index.end_offset,
                            header.generation,
                            settled is not None,
                            str(file),
                        )
                    )
    except NotSealed as error:
        if named:
            raise SealogError(f"option segments: in {file.parent}: {error}") from error
    except (NotResolved, CorruptLog) as error:
        raise SealogError(f"option segments: in {file.parent}: {error}") from error
    except FileNotFoundError:
        if named:
            raise
        # Compaction or retention removed the file after the directory was listed.


def _in_order(
    part: TopicPartition, pieces: list[_Piece], log_start: int, fail_on_data_loss: bool
) -> list[SegmentRange]:
    """Choose one file per offset: the one that starts first, then the longest, then the latest generation."""
    found: list[SegmentRange] = []
    unsettled = [piece for piece in pieces if not piece.settled]
    position: int | None = None
    for piece in sorted(pieces, key=lambda one: (one.start, -one.end, -one.generation)):
        if not piece.settled:
            continue
        start = max(piece.start, log_start, position or 0)
        if piece.end <= start:
            continue
        at = max(log_start, position or 0)
        if start > at and any(one.start < start and at < one.end for one in unsettled):
            break  # The outcomes of earlier offsets are not known yet.
        if start > at and position is not None:
            missing = f"{part}: offsets {at} to {start - 1} are in none of the files"
            if fail_on_data_loss:
                raise DataLossError(
                    f"option segments: {missing}. Set failOnDataLoss=false to read the remaining records"
                )
            _log.warning("data loss (failOnDataLoss=false): %s", missing)
        found.append(SegmentRange(piece.path, OffsetRange(part, start, piece.end)))
        position = piece.end
    return found


def committed_batches(source: SegmentRange) -> Iterator[list[Batch]]:
    """Yield the committed batches that overlap the range, in groups of about 8 MiB.

    Raises:
        SealogError: The file is damaged, not sealed, or has no `.settled` file.
    """
    try:
        with open_sealed(source.path) as segment:
            yield from _committed(segment, source.range)
    except (NotSealed, NotResolved, CorruptLog) as error:
        raise SealogError(f"{Path(source.path).parent}: {error}") from error


def _committed(segment: SealedSegment, wanted: OffsetRange) -> Iterator[list[Batch]]:
    group: list[Batch] = []
    size_bytes = 0
    for stored in segment.committed(wanted.part.partition, wanted.start):
        if stored.base_offset >= wanted.end:
            break
        data = bytes(stored.data)
        group.append(Batch(parse_header(data), data, BATCH_HEADER_SIZE, len(data)))
        size_bytes += len(data)
        if size_bytes >= _BATCHES_BYTES:
            yield group
            group, size_bytes = [], 0
    if group:
        yield group
