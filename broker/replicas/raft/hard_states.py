"""What a node promised in its terms, of all its groups: `raftish.host.host.HardStates` in one file, with one flush
for all.

    place k    two sectors of 4096 bytes, written in turn; the one with the higher number counts
    sector     number u64 | group u64 | since u64 | term u64 | vote i64 | loss term u64 | suspect u8 |
               incarnation u64 | crc32c; group 0: the place is free
    since      its highest bits: LEFT, the group has moved away from this node; COMING, it comes back

A device writes a sector whole or not at all, so a power cut leaves the new promise there or the one before. Guarantee:
a place that was damaged later is refused (`Fatal`), since its other sector holds an earlier promise: to go by that
could mean a second vote in a term. `since` is the owner's word of when the group came here, or left. What was promised
is kept when a group leaves, until the group is no more: so an older word of when it came does not bring it back, and if
it does come back, its term and vote are what they were.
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
from storage.io.flusher import GroupFlusher, tell_all

SECTOR_BYTES: Final = 4096
SLOT_BYTES: Final = 2 * SECTOR_BYTES
_SECTOR: Final = Struct(">QQQQqQ?QI")
_NO_VOTE: Final = -1
_FREE: Final = 0
_MADE: Final = 2
"""The number of a place's second sector, with which it has been made."""
_LEFT: Final = 1 << 63
_COMING: Final = 1 << 62
_SINCE: Final = _COMING - 1
_ADVICE: Final = "this node has lost what it promised, and its folder must not be used any more"


@dataclass(slots=True)
class _Slot:
    position: int
    number: int
    group: int
    since: int
    hard_state: HardState


def _packed(slot: _Slot) -> bytes:
    vote = _NO_VOTE if slot.hard_state.vote is None else slot.hard_state.vote
    head = _SECTOR.pack(
        slot.number, slot.group, slot.since, slot.hard_state.term, vote, *slot.hard_state[2:], 0
    )[:-4]
    return head + crc32c(head).to_bytes(4, "big")


class HardStateTable:
    """Raises OSError, `Fatal`. What is `found` after a start is flushed. `is_new`: the file was not there."""

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        path: str,
        *,
        readonly: bool = False,
        on_failed: Callable[[OSError], None] = lambda _: None,
    ) -> None:
        """`readonly`: it is looked at, and must be there. `on_failed` once, when a write or flush has: no change raises
        for that, and none is ever said to be durable from then on."""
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
            self._file.flush()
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
            number, group, since, term, vote, *continuity, crc = _SECTOR.unpack(data)
            if crc32c(data[:-4]) != crc or number % 2 != turn:
                raise Fatal(f"{path} is damaged at byte {position}: {_ADVICE}")
            state = HardState(term, None if vote == _NO_VOTE else vote, *continuity)
            sectors.append(_Slot(position, number, group, since, state))
        slot = max(sectors, key=lambda one: one.number, default=_Slot(position, 0, 0, 0, HardState(0, None)))
        if empty:
            # Both are written before a group takes part: a place that was still being made promised nothing.
            if slot.number > _MADE or slot.hard_state.vote is not None:
                raise Fatal(f"{path} lacks what it had at byte {position}: {_ADVICE}")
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

    @property
    def groups(self) -> dict[int, int]:
        """Those that have a place, each with its `since`."""
        return {group: slot.since & _SINCE for group, slot in self._slots.items()}

    def since(self, group: int) -> int | None:
        """None: it has no place."""
        slot = self._slots.get(group)
        return slot.since & _SINCE if slot is not None else None

    def has_left(self, group: int) -> bool:
        """Whether the group has moved away, and its place is kept for what it promised."""
        return group in self._slots and bool(self._slots[group].since & _LEFT)

    def is_coming(self, group: int) -> bool:
        """Whether it comes back, and nothing is here of it yet that counts."""
        return bool(self._slots[group].since & _COMING)

    def leave(self, group: int, since: int) -> None:
        self._mark(group, since | _LEFT)

    def come_back(self, group: int, since: int) -> None:
        assert self.has_left(group)
        self._mark(group, since | _COMING)

    def came_back(self, group: int) -> None:
        """What is here of it counts from now on."""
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
        """A place for a group that begins here, in a term in which nobody leads. It takes part when that is durable."""
        assert group != _FREE
        assert group not in self._slots, f"group {group} has a place already"
        if self._free:
            slot = self._free.pop()
        else:
            slot = _Slot(self._end, 0, 0, 0, HardState(0, None))
            self._end += SLOT_BYTES
        slot.group, slot.since, slot.hard_state = group, since, HardState(term, None)
        self._slots[group] = slot
        self._put(slot)
        self._put(slot)

    def write(self, group: int, hard_state: HardState) -> None:
        slot = self._slots[group]
        slot.hard_state = hard_state
        self._put(slot)

    def recover(self, group: int, since: int, hard_state: HardState) -> None:
        """For an unsafe recovery: it is here as of then, and has promised this."""
        slot = self._slots[group]
        slot.since, slot.hard_state = since, hard_state
        self._put(slot)

    def flush(self) -> None:
        """For a table that no group uses; blocks until all of it is durable. Raises OSError."""
        if self._failure is not None:
            raise self._failure
        self._file.flush()

    def remove(self, group: int) -> None:
        """What it promised is of no use to anybody any more: the group is gone, or this node's part in it."""
        slot = self._slots.pop(group)
        slot.group, slot.since, slot.hard_state = _FREE, 0, HardState(0, None)
        self._put(slot)
        self._put(slot)
        self._free.append(slot)

    def _put(self, slot: _Slot) -> None:
        self._write(slot)
        if slot.number == _MADE + 1:
            # The first promise in both: otherwise a place that lost it would look like one that was being made.
            self._write(slot)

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

    def _fail(self, error: OSError) -> None:
        self._failure = error
        self._on_failed(error)
        self._scheduler.call_soon(tell_all, self._scheduler, self._flusher.stop(error), error)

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
        tell_all(self._scheduler, callbacks, None)

    def close(self) -> None:
        self._file.close()
