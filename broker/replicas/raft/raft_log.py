"""A Raft log in plain files, used by the metadata group.

    file     first index u64 | term of the previous entry u64 | crc32c u32, then frames, then zeros
    frame    payload size + 1 u32 | crc32c u32 of the rest | term u64 | index u64 | kind u8 | payload

A truncation is durable before anything is written in its place, so truncated entries never reappear. Only the last file
may have a torn tail, and only above the `DurableWatermark`; any other damage raises `CorruptRaftLog`. Entries that a
snapshot covers are deleted a whole file at a time.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from struct import Struct
from typing import Final

from crc32c import crc32c
from typing_extensions import Buffer

from broker.metadata.data_directory import make_dir_durable
from broker.replicas.raft.durable_watermark import DurableWatermark
from raftish.core import membership
from raftish.core.entries import KINDS, Entry, Kind
from raftish.core.membership import Membership
from storage.io.clock import Scheduler
from storage.io.disk import Disk, File
from storage.io.flusher import GroupFlusher, notify_all_callbacks
from storage.io.small_files import rewrite
from storage.io.zeros import used_bytes

_HEAD: Final = Struct(">QQI")
_FRAME: Final = Struct(">IIQQB")
_CHECKED: Final = Struct(">QQB")
_LINGER_MS: Final = 1000
"""Only a backstop: the host asks for every flush that Raft needs."""
_READ_BYTES: Final = 4 << 20
SUFFIX: Final = ".raft"
MARK: Final = "durable"


@dataclass(frozen=True, slots=True, kw_only=True)
class LogLimits:
    part_bytes: int = 64 << 20
    """The size at which a new file is started."""
    keep_bytes: int = 256 << 20
    """How much of the log to keep before the snapshot, for followers that are a little behind."""


class CorruptRaftLog(OSError):
    """The log has lost durable entries. The node must not take part in its Raft group."""


class NoRaftLog(CorruptRaftLog):
    """The directory holds no log file."""


class _Part:
    """One log file. `positions` are the offsets of its frames, and the last frame ends at `end`."""

    __slots__ = ("allocated", "end", "file", "first", "path", "positions", "previous_term", "terms")

    def __init__(self, path: str, file: File, first: int, previous_term: int) -> None:
        self.path = path
        self.file = file
        self.first = first
        self.previous_term = previous_term
        self.positions: list[int] = []
        self.terms: list[int] = []
        self.end = _HEAD.size
        self.allocated = 0

    @property
    def last(self) -> int:
        return self.first + len(self.positions) - 1

    def end_of(self, index: int) -> int:
        at = index + 1 - self.first
        return self.positions[at] if at < len(self.positions) else self.end


class FileLog:
    """A `GroupLog`. The constructor blocks while it reads the files, and raises OSError or `CorruptRaftLog`."""

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        directory: str,
        *,
        part_bytes: int = 64 << 20,
        step_bytes: int = 1 << 20,
        readonly: bool = False,
    ) -> None:
        """Open or create the log.

        Args:
            part_bytes: The size at which a new file is started.
            step_bytes: Files are preallocated in steps of this size.
            readonly: Check the files as a start would, but change nothing.
        """
        self._disk = disk
        self._scheduler = scheduler
        self._directory = directory
        self._part_bytes = part_bytes
        self._step_bytes = min(step_bytes, part_bytes)
        self._writes = 0
        """Counts the calls of `write`, including one that failed. The flusher counts those that succeeded."""
        self._parts: list[_Part] = []
        self._members: list[tuple[int, bytes]] = []
        """(index, payload) of the entries that change the group's members."""
        self._flusher = GroupFlusher(scheduler, self, _LINGER_MS)
        self._readonly = readonly
        self.torn: tuple[str, int] | None = None
        """With `readonly`: the path and position of a torn tail that a start would cut off."""
        if not readonly:
            make_dir_durable(disk, directory)
        names = [name for name in disk.list(directory) if name.endswith(SUFFIX)]
        for name in names:
            self._open(f"{directory}/{name}", is_last=name == names[-1])
        if not self._parts and readonly:
            raise NoRaftLog(f"{directory}: no log file was found")
        if not self._parts:
            self._begin(1, 0)
        self._mark = DurableWatermark(disk, f"{directory}/{MARK}", readonly=readonly)
        if self._mark.index > self.last_index:
            raise CorruptRaftLog(
                f"{self._parts[-1].path}: its entries {self.last_index + 1} to {self._mark.index} are damaged or gone"
            )
        last = self._parts[-1]
        is_torn = _has_more(last.file, last.end)
        if readonly:
            self.torn = (last.path, last.end) if is_torn else None
        else:
            # An intact log keeps its preallocated space, so that it can be written on a full disk.
            if is_torn:
                last.file.truncate(last.end)
                last.allocated = last.end
            rewrite(last.file, last.end_of(max(self._mark.index, last.first - 1)), last.end)

    # Reading: `LogView`.

    @property
    def first_index(self) -> int:
        return self._parts[0].first

    @property
    def last_index(self) -> int:
        return self._parts[-1].last

    @property
    def size_bytes(self) -> int:
        return sum(part.end for part in self._parts)

    def members_after(self, index: int) -> list[tuple[int, Membership]]:
        """Return (index, membership) of each membership entry after `index`."""
        return [(at, membership.decode(payload)) for at, payload in self._members if at > index]

    def term_at(self, index: int) -> int | None:
        if index == self.first_index - 1:
            return self._parts[0].previous_term
        if not self.first_index <= index <= self.last_index:
            return None
        part = self._part_of(index)
        return part.terms[index - part.first]

    def entries(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        part = self._part_of(first)
        start = part.positions[first - part.first]
        room = start + max_bytes + _FRAME.size
        # Take all entries that fit, but at least one.
        fitting = len(part.positions) if part.end <= room else bisect_right(part.positions, room) - 1
        upto = max(first, min(last, part.first + fitting - 1))
        data = part.file.pread(part.end_of(upto) - start, start)
        found: list[Entry] = []
        at = 0
        while at < len(data):
            entry, at = self._parse(part, data, at, first + len(found))
            found.append(entry)
        return found

    def _part_of(self, index: int) -> _Part:
        return self._parts[bisect_right(self._parts, index, key=lambda part: part.first) - 1]

    @staticmethod
    def _parse(part: _Part, data: bytes, at: int, index: int) -> tuple[Entry, int]:
        size, crc, term, found, kind = _FRAME.unpack_from(data, at)
        end = at + _FRAME.size + size - 1
        if not size or end > len(data) or found != index:
            raise CorruptRaftLog(f"{part.path}: no entry {index} where it was written")
        if crc32c(memoryview(data)[at + 8 : end]) != crc:
            raise CorruptRaftLog(f"{part.path}: entry {index} is damaged")
        if kind not in KINDS:
            raise CorruptRaftLog(f"{part.path}: entry {index} is of kind {kind}")
        return Entry(term, index, KINDS[kind], data[at + _FRAME.size : end]), end

    # Writing.

    def write(self, truncate_from: int | None, entries: Sequence[Entry]) -> None:
        self._writes += 1
        if truncate_from is not None:
            self._cut(truncate_from)
        buffers: list[Buffer] = []
        part = self._parts[-1]
        start = end = part.end
        for entry in entries:
            if end >= self._part_bytes:
                self._put(part, buffers, start, end)
                buffers = []
                # Only the last file may be torn.
                part.file.flush()
                part = self._begin(entry.index, part.terms[-1])
                start = end = part.end
            checked = _CHECKED.pack(entry.term, entry.index, entry.kind)
            crc = crc32c(entry.payload, crc32c(checked))
            buffers += (
                _FRAME.pack(len(entry.payload) + 1, crc, entry.term, entry.index, entry.kind),
                entry.payload,
            )
            part.positions.append(end)
            part.terms.append(entry.term)
            self._note(entry)
            end += _FRAME.size + len(entry.payload)
        self._put(part, buffers, start, end)
        self._flusher.wrote(self._writes)
        self._flusher.linger()

    def _note(self, entry: Entry) -> None:
        if entry.kind is Kind.MEMBERSHIP:
            self._members.append((entry.index, entry.payload))

    def _put(self, part: _Part, buffers: list[Buffer], start: int, end: int) -> None:
        if end > part.allocated:
            size = -(-(end - part.allocated) // self._step_bytes) * self._step_bytes
            # Preallocation only saves time. The write reports a full disk.
            with contextlib.suppress(OSError):
                part.file.allocate(part.allocated, size)
            part.allocated += size
        if buffers:
            part.file.pwritev(buffers, start)
        part.end = end

    def _cut(self, index: int) -> None:
        self._mark.lower(index - 1)
        self._members = [one for one in self._members if one[0] < index]
        while len(self._parts) > 1 and self._parts[-1].first >= index:
            self._drop(self._parts.pop())
        part = self._parts[-1]
        keep = index - part.first
        if keep < len(part.positions):
            part.end = part.positions[keep]
            del part.positions[keep:], part.terms[keep:]
        part.file.truncate(part.end)
        part.allocated = part.end
        part.file.flush()

    def _drop(self, part: _Part) -> None:
        """Delete one file durably before the next, so that a power cut leaves no gap."""
        part.file.close()
        self._disk.remove(part.path)
        self._disk.flush_dir(self._directory)

    def _path(self, first: int) -> str:
        return f"{self._directory}/{first:020d}{SUFFIX}"

    def _begin(self, first: int, previous_term: int) -> _Part:
        path = self._path(first)
        file = self._disk.open(path, create=True)
        head = _HEAD.pack(first, previous_term, 0)[:16]
        file.pwritev([head + crc32c(head).to_bytes(4, "big")], 0)
        file.flush()
        self._disk.flush_dir(self._directory)
        part = _Part(path, file, first, previous_term)
        part.allocated = part.end
        self._parts.append(part)
        return part

    # Flushing.

    def when_all_durable(self, callback: Callable[[Exception | None], None]) -> None:
        self._flusher.when_durable(self._flusher.written_lsn, callback)

    def flush(self) -> None:
        """Flush synchronously, for offline tools."""
        self._parts[-1].file.flush()

    def start_round(self) -> None:
        self._disk.start_flush(self._parts[-1].file, self._flushed)

    def _flushed(self, error: OSError | None) -> None:
        if error is not None:
            callbacks = self._flusher.stop(error)
        else:
            callbacks = self._flusher.round_done()
            self.record_watermark()
            self._flusher.proceed()
        notify_all_callbacks(self._scheduler, callbacks, error)

    def record_watermark(self, *, flush: bool = False) -> None:
        """Record that the log is durable, if all of it is. With `flush`, block and raise OSError."""
        if self._flusher.durable_lsn == self._writes:
            if flush:
                self._mark.store(self.last_index)
            else:
                self._mark.durable(self.last_index, self._scheduler.monotonic_ms())

    # Trimming and restarting.

    def trim(self, index: int, keep_bytes: int) -> None:
        """Delete the files that end at or before `index`, as long as at least `keep_bytes` remain."""
        while len(self._parts) > 1 and self._parts[0].last <= index:
            if self.size_bytes - self._parts[0].end < keep_bytes:
                return
            self._drop(self._parts.pop(0))
            self._members = [one for one in self._members if one[0] >= self.first_index]

    def restart_at(self, index: int, term: int) -> None:
        """Replace the log with an empty one that follows the entry (`index`, `term`). Blocks until that is durable."""
        self._mark.lower(0)
        for part in self._parts[::-1]:
            self._drop(part)
        self._parts.clear()
        self._members.clear()
        self._begin(index + 1, term)

    def close(self) -> None:
        self._mark.close()
        for part in self._parts:
            part.file.close()

    # Starting.

    def _open(self, path: str, *, is_last: bool) -> None:
        file = self._disk.open_readonly(path) if self._readonly else self._disk.open(path)
        size = file.size()
        head = file.pread(_HEAD.size, 0)
        if len(head) < _HEAD.size or crc32c(head[:16]) != int.from_bytes(head[16:], "big"):
            if not is_last or size > _HEAD.size:
                raise CorruptRaftLog(f"{path}: its header is damaged")
            # A crash interrupted its creation. It holds no entries, because the header is flushed before any.
            file.close()
            if not self._readonly:
                self._disk.remove(path)
            return
        first, previous_term, _ = _HEAD.unpack(head)
        if path != self._path(first):
            raise CorruptRaftLog(f"{path} is the file of entries from {first} on")
        if self._parts and first != self._parts[-1].last + 1:
            raise CorruptRaftLog(f"{path} begins with entry {first}, after {self._parts[-1].last}")
        part = _Part(path, file, first, previous_term)
        self._scan(part, size)
        if not is_last and part.end + _FRAME.size <= size and any(file.pread(_FRAME.size, part.end)):
            raise CorruptRaftLog(f"{path}: damaged at {part.end}")
        part.allocated = size
        self._parts.append(part)

    def _scan(self, part: _Part, size: int) -> None:
        """Index the frames, up to the first invalid one."""
        data, base = b"", part.end
        while True:
            at = part.end - base
            need = _FRAME.size
            if len(data) - at >= need:
                need += max(_FRAME.unpack_from(data, at)[0] - 1, 0)
            if len(data) - at < need:
                if part.end + need > size:
                    return
                base, data, at = part.end, part.file.pread(max(need, _READ_BYTES), part.end), 0
                if len(data) < need:
                    return
                continue
            try:
                entry, end = self._parse(part, data, at, part.last + 1)
            except (CorruptRaftLog, ValueError):
                return
            part.positions.append(part.end)
            part.terms.append(entry.term)
            self._note(entry)
            part.end = base + end


def _has_more(file: File, position: int) -> bool:
    """Return whether the file has any non-zero byte from `position` on."""
    return any(used_bytes(file.pread(_READ_BYTES, at)) for at in range(position, file.size(), _READ_BYTES))
