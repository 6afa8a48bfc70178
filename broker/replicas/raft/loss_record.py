"""The one record from which a node learns what it may have lost. See docs/raft.md, "The loss record".

    copy           crc32c u32 of the rest | size u32 | `Content` in MessagePack | padding
    shared memory  slots of three native u64: Raft group or 0 | written end | durable end

The two copies are written alternately and in place, which needs no free space. The valid one with the higher number
is current. The first slot in shared memory holds that number instead of a group, or 0 if a log has no slot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import Final

import msgspec
from msgspec.structs import replace

from broker.metadata.data_directory import LOSS_RECORD
from broker.replicas.raft.hard_states import HardStateTable
from storage.io.clock import Periodic, Scheduler
from storage.io.disk import Disk, File
from storage.io.disk_guard import NO_SPACE
from storage.io.small_files import read_file, with_crc, without_crc
from storage.segment.log_ends import DURABLE, WRITTEN, LogEnds

log = logging.getLogger("sealog")

PATHS: Final = (f"{LOSS_RECORD}.0", f"{LOSS_RECORD}.1")
INTERVAL_MS: Final = 5_000
"""How often an active node writes the record."""
_BLOCK_BYTES: Final = 4096
_SLOT: Final = Struct("=QQQ")
_FIRST_SLOTS: Final = 64

Ends = dict[int, tuple[int, int]]
"""(written, durable) by Raft group, as in `LogEnds`."""


class Content(msgspec.Struct, array_like=True):
    number: int = 0
    process_id: int | None = 0
    """The process whose shared memory has the ends of the logs, or None if `ends` is final."""
    ends: Ends = {}
    """Unless they are final, only the durable ends count, as lower bounds."""
    generation: int = 0
    peers: dict[int, tuple[int, int]] = {}
    """The (process id, generation) that each peer has announced. See `Generations`."""
    has_lost_replicas: bool = False
    """The node may have had replicas that it does not know of. See `LostState`."""


class LossRecord:
    """The record of one data directory. Methods that block raise OSError. The constructor only reads.

    Args:
        process_id: A random number that identifies this process. Only `begin` needs it.

    Attributes:
        content: What the next `store` writes. A missing or damaged record proves nothing.
    """

    _hard_states: HardStateTable
    _memory: _SharedEnds

    def __init__(self, disk: Disk, process_id: int = 0) -> None:
        self._process_id = process_id
        self.content = max((_read(disk, path) for path in PATHS), key=lambda copy: copy.number)
        self.is_storing = False
        self._disk = disk
        self._files: list[File] = []
        self._periodic: Periodic | None = None

    def begin(self, hard_states: HardStateTable, single: Scheduler | None) -> None:
        """Take over the ends from the last process, or mark all replicas as suspect. Starts a generation. Blocks.

        Args:
            single: The scheduler of a single broker. It has no other copy of its logs and never truncates them, so it
                also stores their durable ends periodically, for use after a power cut.
        """
        content, self._hard_states = self.content, hard_states
        ends: Ends | None = content.ends
        if content.process_id is not None:
            ends = _SharedEnds.read(self._disk, content.process_id, content.number)
        if ends is None:
            self._mark_suspect(*hard_states.groups)
            ends = {group: (0, durable) for group, (_, durable) in content.ends.items()}
        self._memory = _SharedEnds(self._disk, self._process_id)
        for group in ends.keys() & hard_states.groups:
            words = self._memory.words_of(group)
            words[WRITTEN], words[DURABLE] = ends[group]
        content.process_id, content.generation = self._process_id, content.generation + 1
        content.ends = self._memory.snapshot() if single else {}
        try:
            self.store()
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            content.ends = {}
            self.store()
        self._disk.memory.remove_abandoned()
        if single:
            self._periodic = Periodic(single, INTERVAL_MS, self._store_ends)

    def close(self) -> None:
        """Store the final ends, which stay valid across a reboot. No log may be written afterwards. Blocks."""
        if self._periodic is not None:
            self._periodic.close()
        self._hard_states.flush()
        self.content.process_id, self.content.ends = None, self._memory.snapshot()
        self.store()
        self._disk.memory.remove(self._memory.key)

    def accept_losses(self) -> None:
        """Take the logs of a stopped node as they are, for an unsafe recovery. Blocks."""
        self.content = replace(self.content, process_id=None, ends={}, has_lost_replicas=False)
        self.store()
        while self._files:
            self._files.pop().close()

    # The ends of the logs.

    def ends_of(self, group: int) -> LogEnds:
        """Return the ends that a replica's recovery verifies, and that its writer then maintains."""
        return LogEnds(self._memory.words_of(group), partial(self._on_loss, group))

    def forget(self, group: int) -> None:
        """Drop the ends of a replica that is closed and durably removed."""
        self._memory.release(group)

    def _on_loss(self, group: int) -> None:
        log.warning("Raft group %d has lost unflushed writes. Open transactions that need them abort", group)
        if group in self._hard_states:
            self._mark_suspect(group)

    # fault point: loss-record.mark-suspect
    def _mark_suspect(self, *groups: int) -> None:
        for group in groups:
            self._hard_states.write(group, self._hard_states.state(group).marked_suspect())
        self._hard_states.flush()

    def _store_ends(self) -> None:
        def stored(is_durable: bool) -> None:
            if is_durable:
                self._memory.stored_image = image

        image = self._memory.image()
        if image != self._memory.stored_image and not self.is_storing:
            self.content.ends = self._memory.snapshot()
            self.start_store(stored)

    # The two copies.

    def store(self) -> None:
        """Write both copies, so that damage to one cannot bring back what the other said before. Blocks."""
        if not self._files:
            self._files = [self._disk.open(path, create=not self._disk.exists(path)) for path in PATHS]
            self._disk.flush_dir(LOSS_RECORD.rpartition("/")[0])
            # A killed process may have left the current copy in the page cache only.
            self._files[self.content.number % 2].flush()
        for _ in PATHS:
            self._write_next().flush()
            self.content.number += 1

    def start_store(self, done: Callable[[bool], None]) -> None:
        """Write one copy in the background, and pass to `done` whether it is durable. Not while `is_storing`."""
        number = self.content.number + 1

        def flushed(error: OSError | None) -> None:
            self.is_storing = False
            if error is not None:
                log.warning("Cannot write %s: %s", PATHS[number % 2], error)
            elif number > self.content.number:
                self.content.number = number
                self._memory.note_stored(number)
            done(error is None)

        self.is_storing = True
        try:
            self._disk.start_flush(self._write_next(), flushed)
        except OSError as error:
            flushed(error)

    def _write_next(self) -> File:
        number = self.content.number + 1
        body = msgspec.msgpack.encode(replace(self.content, number=number))
        data = with_crc(len(body).to_bytes(4, "big") + body)
        file = self._files[number % 2]
        file.pwritev([data + bytes(-len(data) % _BLOCK_BYTES)], 0)
        return file


def _read(disk: Disk, path: str) -> Content:
    data = read_file(disk, path) or b""
    checked = without_crc(data[: 8 + int.from_bytes(data[4:8], "big")])
    try:
        return msgspec.msgpack.decode(checked[4:], type=Content) if checked else Content()
    except msgspec.DecodeError:
        return Content()


class _SharedEnds:
    """The ends of all logs, in memory that outlives this process but does not depend on the data directory."""

    def __init__(self, disk: Disk, key: int) -> None:
        self.key = key
        self.stored_image = b""
        self._disk = disk
        self._chunks: list[memoryview] = []
        self._slots: dict[int, memoryview] = {}
        self._free: list[memoryview] = []
        self._is_shared = True
        disk.memory.remove(key)
        self._head = self._take_slot()
        self.note_stored(1)

    @staticmethod
    def read(disk: Disk, key: int, number: int) -> Ends | None:
        """Return the ends that a process has left, unless record `number` belongs to an older copy of its files."""
        data = disk.memory.read(key)
        if not data or len(data) % _SLOT.size:
            return None
        (stored, _, _), *slots = _SLOT.iter_unpack(data)
        if not 0 < stored <= number:
            return None
        return {group: (written, durable) for group, written, durable in slots if group}

    def note_stored(self, number: int) -> None:
        if self._is_shared:
            self._head[0] = number

    def words_of(self, group: int) -> memoryview:
        if group not in self._slots:
            slot = self._slots[group] = self._take_slot()
            slot[1] = slot[2] = 0
            slot[0] = group
        return self._slots[group][1:]

    def release(self, group: int) -> None:
        if (slot := self._slots.pop(group, None)) is not None:
            slot[0] = 0
            self._free.append(slot)

    def snapshot(self) -> Ends:
        return {group: (slot[1], slot[2]) for group, slot in self._slots.items()}

    def image(self) -> bytes:
        """Return a value that changes with any end, without visiting each slot."""
        return b"".join(self._chunks)[_SLOT.size :]

    def _take_slot(self) -> memoryview:
        if not self._free:
            words = self._allocate(_SLOT.size * _FIRST_SLOTS * 4 ** len(self._chunks)).cast("Q")
            self._chunks.append(words)
            self._free = [words[at : at + 3] for at in reversed(range(0, len(words), 3))]
        return self._free.pop()

    def _allocate(self, size_bytes: int) -> memoryview:
        try:
            if self._is_shared:
                return self._disk.memory.extend(self.key, size_bytes)
        except OSError as error:
            log.warning("No shared memory, so a crash of this process will count as a power cut: %s", error)
            if self._chunks:
                self.note_stored(0)
            self._is_shared = False
        return memoryview(bytearray(size_bytes))
