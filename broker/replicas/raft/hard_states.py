"""The Raft hard state of all groups of a node, in one file, so that they share a flush.

    slot       two sectors of 4096 bytes, written alternately; the one with the higher number is current
    sector     number u64 | group u64 | since u64 | term u64 | vote i64 | loss term u64 | flags u8 |
               incarnation u64 | crc32c; group 0 marks a free slot
    flags      1: suspect, 2: rebuilding
    since      a metadata index; its top bits are LEFT (the replica has moved away) and COMING (it is returning)

A device writes a sector atomically, so a power cut leaves either the new state or the previous one. A slot that is
damaged later raises `Fatal`: falling back to its older sector could mean a second vote in one term.

`since` is the metadata index at which the replica came or left. The slot of a replica that has left is kept until its
range is deleted. A replayed older record then cannot bring the replica back, and a returning replica keeps its term and
vote.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from struct import Struct
from typing import Final

from crc32c import crc32c

from broker.metadata.fatal import Fatal
from raftish.core.entries import HardState
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.io.flusher import GroupFlusher, notify_all_callbacks
from storage.io.small_files import rewrite

SECTOR_BYTES: Final = 4096
SLOT_BYTES: Final = 2 * SECTOR_BYTES
_SECTOR: Final = Struct(">QQQQqQBQI")
_NO_VOTE: Final = -1
_SUSPECT: Final = 1
_REBUILDING: Final = 2
_FREE: Final = 0
_MADE: Final = 2
"""A slot is complete once both sectors have been written, that is, from this sector number on."""
_LEFT: Final = 1 << 63
_COMING: Final = 1 << 62
_SINCE: Final = _COMING - 1
_ADVICE: Final = "the Raft hard state is lost. Start this node with an empty data directory to rebuild it"


@dataclass(slots=True)
class _Slot:
    position: int
    number: int
    group: int
    since: int
    hard_state: HardState


def _packed(slot: _Slot) -> bytes:
    state = slot.hard_state
    vote = _NO_VOTE if state.vote is None else state.vote
    flags = _SUSPECT * state.suspect | _REBUILDING * state.rebuilding
    head = _SECTOR.pack(
        slot.number, slot.group, slot.since, state.term, vote, state.loss_term, flags, state.incarnation, 0
    )[:-4]
    # Without the padding, a file system with small blocks leaves holes, which a start on a full disk cannot rewrite.
    return (head + crc32c(head).to_bytes(4, "big")).ljust(SECTOR_BYTES, b"\0")


class HardStateTable:
    """The `HardStates` of a node. The constructor reads and rewrites the file, and raises OSError or `Fatal`.

    Attributes:
        is_new: The file did not exist.
        rebuilding: The groups whose replica is on this node and has `HardState.rebuilding` set.
        on_rebuilding: Called when a group is added to `rebuilding`.
        marks_new_slots: New replicas start as `rebuilding`, because this node may have had them before.
    """

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        path: str,
        *,
        readonly: bool = False,
        on_failed: Callable[[OSError], None] = lambda _: None,
    ) -> None:
        """Open or create the table.

        Args:
            readonly: Only inspect the file, which must exist.
            on_failed: Called once if a write or flush fails. Changes do not raise; `when_all_durable` reports the
                error.
        """
        self.rebuilding: set[int] = set()
        self.on_rebuilding: Callable[[], None] = lambda: None
        self.marks_new_slots = False
        self._on_failed = on_failed
        self._failure: OSError | None = None
        self._disk = disk
        self._scheduler = scheduler
        self._readonly = readonly
        self.is_new = not disk.exists(path)
        if self.is_new and not readonly:
            disk.open(path, create=True).close()
            disk.flush_dir(path.rpartition("/")[0])
        self._file = disk.open_readonly(path) if readonly else disk.open(path)
        self._slots: dict[int, _Slot] = {}
        self._free: list[_Slot] = []
        count = -(-self._file.size() // SLOT_BYTES)
        for number in range(count):
            self._read(path, number * SLOT_BYTES)
        self._end = count * SLOT_BYTES
        if not readonly:
            rewrite(self._file, 0, self._file.size())
        self._lsn = 0
        self._flusher = GroupFlusher(scheduler, self, 0)

    def _read(self, path: str, position: int) -> None:
        sectors: list[_Slot] = []
        empty = 0
        for turn in (0, 1):
            data = self._file.pread(_SECTOR.size, position + turn * SECTOR_BYTES).ljust(_SECTOR.size, b"\0")
            if not any(data):
                empty += 1
                continue
            number, group, since, term, vote, loss_term, flags, incarnation, crc = _SECTOR.unpack(data)
            if crc32c(data[:-4]) != crc or number % 2 != turn:
                raise Fatal(f"{path} is damaged at byte {position}: {_ADVICE}")
            state = HardState(
                term,
                None if vote == _NO_VOTE else vote,
                loss_term,
                bool(flags & _SUSPECT),
                incarnation,
                bool(flags & _REBUILDING),
            )
            sectors.append(_Slot(position, number, group, since, state))
        slot = max(sectors, key=lambda one: one.number, default=_Slot(position, 0, 0, 0, HardState(0, None)))
        if empty:
            # Both sectors are written before a group takes part, so an incomplete slot holds no vote.
            if slot.number > _MADE or slot.hard_state.vote is not None:
                raise Fatal(f"{path} has lost data at byte {position}: {_ADVICE}")
            if slot.number and not self._readonly:
                at = position + slot.number % 2 * SECTOR_BYTES
                self._file.pwritev([bytes(_SECTOR.size)], at)
            slot = _Slot(position, 0, _FREE, 0, HardState(0, None))
        if slot.group == _FREE:
            self._free.append(slot)
        elif slot.group in self._slots:
            raise Fatal(f"{path} names group {slot.group} twice: {_ADVICE}")
        else:
            self._slots[slot.group] = slot
            self._track_rebuilding(slot)

    def _track_rebuilding(self, slot: _Slot) -> None:
        if not slot.hard_state.rebuilding or slot.since & _LEFT:
            self.rebuilding.discard(slot.group)
        elif slot.group not in self.rebuilding:
            self.rebuilding.add(slot.group)
            self.on_rebuilding()

    @property
    def groups(self) -> dict[int, int]:
        """The `since` of every group that has a slot."""
        return {group: slot.since & _SINCE for group, slot in self._slots.items()}

    def since(self, group: int) -> int | None:
        """Return the metadata index at which the replica came or left, or None if it has no slot."""
        slot = self._slots.get(group)
        return slot.since & _SINCE if slot is not None else None

    def has_left(self, group: int) -> bool:
        """Return whether the replica has moved away and its slot only preserves its term and vote."""
        return group in self._slots and bool(self._slots[group].since & _LEFT)

    def is_coming(self, group: int) -> bool:
        """Return whether the replica is returning, so that any files of it must be discarded."""
        return bool(self._slots[group].since & _COMING)

    def leave(self, group: int, since: int) -> None:
        self._mark(group, since | _LEFT)

    def come_back(self, group: int, since: int, *, is_new: bool = False) -> None:
        """Mark a replica that has left as returning.

        Args:
            is_new: The move that adds the replica began after this process started. This clears `rebuilding`, because
                any votes and entries that the replica lost belong to Raft configurations that no member uses any more.
                See `broker.metadata.moves`.
        """
        assert self.has_left(group)
        if is_new:
            self._slots[group].hard_state = self.state(group)._replace(rebuilding=False)
        self._mark(group, since | _COMING)

    def start_over(self, group: int) -> None:
        """Mark a replica as `rebuilding`, and its files as invalid."""
        slot = self._slots[group]
        slot.hard_state = slot.hard_state.marked_rebuilding()
        self._mark(group, slot.since | _COMING)

    def came_back(self, group: int) -> None:
        """Mark a returning replica's new files as valid."""
        self._mark(group, self._slots[group].since & _SINCE)

    def _mark(self, group: int, since: int) -> None:
        slot = self._slots[group]
        slot.since = since
        self._put(slot)

    def __contains__(self, group: int) -> bool:
        return group in self._slots

    def state(self, group: int) -> HardState:
        return self._slots[group].hard_state

    def add(self, group: int, since: int, term: int = 0) -> None:
        """Add a slot for a new replica, starting in `term`. The replica may take part once the slot is durable."""
        assert group != _FREE
        assert group not in self._slots, f"group {group} already has a slot"
        if self._free:
            slot = self._free.pop()
        else:
            slot = _Slot(self._end, 0, 0, 0, HardState(0, None))
            self._end += SLOT_BYTES
        slot.group, slot.since, slot.hard_state = group, since, HardState(term, None)
        if self.marks_new_slots:
            slot.hard_state = slot.hard_state.marked_rebuilding()
        self._slots[group] = slot
        self._put(slot)
        self._put(slot)

    def write(self, group: int, hard_state: HardState) -> None:
        slot = self._slots[group]
        slot.hard_state = hard_state
        self._put(slot)

    def recover(self, group: int, since: int, hard_state: HardState) -> None:
        """Overwrite a slot during an unsafe recovery."""
        slot = self._slots[group]
        slot.since, slot.hard_state = since, hard_state
        self._put(slot)

    def flush(self) -> None:
        """Flush synchronously, for offline tools. Raises OSError."""
        if self._failure is not None:
            raise self._failure
        self._file.flush()

    def remove(self, group: int) -> None:
        """Free the slot of a replica whose term and vote are no longer needed."""
        slot = self._slots.pop(group)
        self.rebuilding.discard(group)
        slot.group, slot.since, slot.hard_state = _FREE, 0, HardState(0, None)
        self._put(slot)
        self._put(slot)
        self._free.append(slot)

    def _put(self, slot: _Slot) -> None:
        self._write(slot)
        if slot.number == _MADE + 1:
            # Write the first change to both sectors. Otherwise a slot that lost it would look merely incomplete.
            self._write(slot)
        self._track_rebuilding(slot)

    def _write(self, slot: _Slot) -> None:
        slot.number += 1
        self._lsn += 1
        if self._failure is not None:
            return
        try:
            self._file.pwritev([_packed(slot)], slot.position + slot.number % 2 * SECTOR_BYTES)
        except OSError as error:
            self._fail(error)
        else:
            self._flusher.wrote(self._lsn)
            self._flusher.linger()

    def _fail(self, error: OSError) -> None:
        self._failure = error
        self._on_failed(error)
        self._scheduler.call_soon(notify_all_callbacks, self._scheduler, self._flusher.stop(error), error)

    def when_all_durable(self, callback: Callable[[Exception | None], None]) -> None:
        self._flusher.when_durable(self._lsn, callback)

    def start_round(self) -> None:
        self._disk.start_flush(self._file, self._flushed)

    def _flushed(self, error: OSError | None) -> None:
        if self._failure is not None:
            return
        if error is not None:
            self._fail(error)
            return
        callbacks = self._flusher.round_done()
        self._flusher.proceed()
        notify_all_callbacks(self._scheduler, callbacks, None)

    def close(self) -> None:
        self._file.close()
