"""Reads a store's directory without modifying it.

The result is the state after some batch and includes every batch that was acknowledged as durable. A tail that was
torn by a crash is skipped and reported. Any other damage or missing data raises `CorruptStore` with the file and
position, and an unknown format version raises `UnknownFormat`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import repeat
from typing import Any

import msgpack

from txn.store import frames
from txn.store.core.errors import CorruptStore
from txn.store.core.ops import Record, Value
from txn.store.files import Directory
from txn.store.frames import Frame, FrameReader, Tail

_new = tuple.__new__
_RECORDS = repeat(Record)
READ_BYTES = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class TornTail:
    """The incomplete end of the log: `file` from `position` on, and all later log files."""

    file: str
    position: int
    dropped_bytes: int
    reason: str


@dataclass(slots=True)
class Image:
    """The contents of a store's directory."""

    records: dict[str, Record] = field(default_factory=dict)
    lsn: int = 0
    next_sequence: int = 1
    claimed_lsn: int = 0
    """The highest durable lsn recorded in the replayed frames."""
    known_lsn: int = 0
    """The larger of `claimed_lsn` and the durable lsn that the caller supplied."""
    known_end: tuple[int, int] = (0, 0)
    """The (file number, position) at which batch `known_lsn` ends."""
    unclaimed: deque[tuple[int, int, int]] = field(default_factory=deque)
    """(lsn, file number, end position) of each batch after `known_lsn`."""
    snapshot_number: int = 0
    """0 if there is no snapshot."""
    snapshot_lsn: int = 0
    snapshot_bytes: int = 0
    note: Value = None
    """The owner's data stored in the snapshot; see `SnapshotFile`."""
    log_ends: dict[int, int] = field(default_factory=dict)
    """For each log file after the snapshot, in order, the end position of its valid frames."""
    batches: int = 0
    """The number of batches replayed from the log."""
    torn: TornTail | None = None
    cut: list[int] = field(default_factory=list)
    """The log files after a torn tail, in order. Their contents are discarded."""

    @property
    def log_bytes(self) -> int:
        return sum(end - frames.HEADER_BYTES for end in self.log_ends.values())


def load(folder: Directory, durable_lsn: int = 0) -> Image | None:
    """Read a store's directory, or return None if it has never held a store.

    Args:
        durable_lsn: An lsn known from another source to be durable. It detects a truncated file, which also loses
            the frames that recorded the durable lsn.
    """
    listing = folder.list()
    if not listing.logs and not listing.snapshots:
        if durable_lsn:
            raise CorruptStore(
                folder.path, 0, f"the store has no files, but it was durable up to batch {durable_lsn}"
            )
        return None
    image = Image(known_lsn=durable_lsn)
    if listing.snapshots:
        image.snapshot_number = listing.snapshots[-1]
        load_snapshot(folder, image)
    first = image.snapshot_number or 1
    numbers = [number for number in listing.logs if number >= first]
    expected = range(first, first + max(1, len(numbers)))
    if numbers != list(expected):
        missing = next(number for number in expected if number not in numbers)
        raise CorruptStore(folder.log_path(missing), 0, "this file of the log is missing")
    _load_logs(folder, numbers, image)
    if image.lsn < durable_lsn:
        last = max(image.log_ends)
        raise CorruptStore(
            folder.log_path(last),
            image.log_ends[last],
            f"the log ends with batch {image.lsn}, but was durable up to batch {durable_lsn}",
        )
    return image


def load_snapshot(folder: Directory, image: Image, path: str | None = None) -> None:
    """Load snapshot `image.snapshot_number` into `image`. `path` overrides the file's location.

    A snapshot is flushed before it is renamed, so it cannot be torn and any damage raises `CorruptStore`.
    """
    path = path or folder.snapshot_path(image.snapshot_number)
    records = image.records
    end: Frame | None = None
    count = 0
    reading = _Reading(folder, path, frames.SNAPSHOT, image.snapshot_number)
    for frame in reading:
        if end is not None:
            raise CorruptStore(path, frame.position, "a frame follows the snapshot's end")
        try:
            if frame.kind == frames.RECORDS:
                flat = _unpack(frame)
                made = map(_new, _RECORDS, zip(flat[2::3], flat[1::3], strict=True))
                records.update(zip(flat[::3], made, strict=True))
            elif frame.kind == frames.END:
                end = frame
                count, image.next_sequence, *note = _unpack(frame)
                image.note = note[0] if note else None
            else:
                raise CorruptStore(path, frame.position, f"a frame of kind {frame.kind} in a snapshot")
        except (ValueError, TypeError) as error:
            raise _undecodable(path, frame, error) from error
    tail = reading.tail
    if tail.dropped_bytes or end is None:
        raise CorruptStore(path, tail.position, tail.reason or "the snapshot's end is missing")
    if count != len(records):
        raise CorruptStore(path, end.position, f"the snapshot has {len(records)} records instead of {count}")
    image.lsn = image.snapshot_lsn = end.lsn
    image.snapshot_bytes = tail.position - frames.HEADER_BYTES


def _load_logs(folder: Directory, numbers: list[int], image: Image) -> None:
    """Replay batches up to the first missing one, then check that the missing batch was not durable."""
    tails: dict[int, Tail] = {}
    suspect = 0
    """The file at whose end a batch may be missing, or 0."""
    broken = False
    """Whether a batch is missing. Later frames are then read only for their durable lsn."""
    claimed_lsn = 0
    for number in numbers:
        path = folder.log_path(number)
        reading = _Reading(folder, path, frames.LOG, number)
        first = True
        for frame in reading:
            expected = image.lsn + 1 if frame.kind == frames.BATCH else image.lsn
            if not broken and frame.lsn != expected:
                if not first or number == numbers[0] or frame.lsn < expected:
                    raise CorruptStore(path, frame.position, f"batch {frame.lsn} follows batch {image.lsn}")
                broken = True
                suspect = suspect or number - 1
            if broken:
                claimed_lsn = max(claimed_lsn, frame.durable_lsn)
            else:
                # The previous file was complete after all; its trailing bytes held no batch.
                suspect = 0
                claimed_lsn = 0
                try:
                    _replay(path, number, frame, image)
                except (ValueError, TypeError) as error:
                    raise _undecodable(path, frame, error) from error
            first = False
        tails[number] = reading.tail
        claimed_lsn = max(claimed_lsn, reading.tail.claimed_lsn)
        if reading.tail.dropped_bytes:
            suspect = suspect or number
    end = suspect or numbers[-1]
    image.log_ends = {number: tails[number].position for number in numbers if number <= end}
    if suspect:
        tail = tails[suspect]
        path = folder.log_path(suspect)
        reason = tail.reason or f"batch {image.lsn + 1} is missing"
        if claimed_lsn > image.lsn:
            raise CorruptStore(
                path, tail.position, f"{reason}, but the log was durable up to batch {claimed_lsn}"
            )
        image.cut = [number for number in numbers if number > suspect]
        image.torn = TornTail(path, tail.position, tail.dropped_bytes, reason)


def _replay(path: str, number: int, frame: Frame, image: Image) -> None:
    image.claimed_lsn = max(image.claimed_lsn, frame.durable_lsn)
    if frame.durable_lsn > image.known_lsn:
        image.known_lsn = frame.durable_lsn
        while image.unclaimed and image.unclaimed[0][0] <= frame.durable_lsn:
            image.known_end = image.unclaimed.popleft()[1:]
    if frame.kind == frames.MARK:
        return
    if frame.kind != frames.BATCH:
        raise CorruptStore(path, frame.position, f"a frame of kind {frame.kind} in a log")
    lsn = frame.lsn
    records = image.records
    image.next_sequence, puts, deletes = _unpack(frame)
    items = iter(puts)
    for key, value in zip(items, items, strict=True):
        records[key] = _new(Record, (value, lsn))
    for key in deletes:
        if records.pop(key, None) is None:
            raise CorruptStore(path, frame.position, f"batch {lsn} deletes {key}, which is not there")
    image.lsn = lsn
    image.batches += 1
    end = frame.position + frames.FRAME_HEADER_BYTES + len(frame.payload)
    if lsn > image.known_lsn:
        image.unclaimed.append((lsn, number, end))
    else:
        image.known_end = number, end


def _unpack(frame: Frame) -> Any:
    return msgpack.unpackb(frame.payload, strict_map_key=False)


def _undecodable(path: str, frame: Frame, error: Exception) -> CorruptStore:
    return CorruptStore(path, frame.position, f"its content cannot be decoded: {error}")


class _Reading:
    """One pass over a file. Iterating yields its valid frames and then sets `tail`."""

    def __init__(self, folder: Directory, path: str, kind: int, number: int) -> None:
        self._folder = folder
        self._path = path
        self._kind = kind
        self._number = number
        self.tail = Tail(frames.HEADER_BYTES, 0, 0, "")

    def __iter__(self) -> Iterator[Frame]:
        file = self._folder.disk.open_readonly(self._path)
        try:
            header = file.pread(frames.HEADER_BYTES, 0)
            frames.check_file_header(self._path, header, self._kind, self._number)
            reader = FrameReader(self._number)
            position = frames.HEADER_BYTES
            while data := file.pread(READ_BYTES, position):
                yield from reader.feed(data)
                position += len(data)
            self.tail = reader.finish()
        finally:
            file.close()
