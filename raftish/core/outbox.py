"""The core's output, and the messages that are held back until the hard state is durable.

Invariant: a message passed to `send_when_durable` leaves only when the hard state at the time of the call is
durable.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct, field

from raftish.core.barriers import BarrierResult
from raftish.core.entries import Entry, HardState
from raftish.core.log import RaftLog
from raftish.core.messages import Message, SnapshotRequest


class Output(Struct):
    """The work that the driver must do. See docs/raft.md, "Driver contract"."""

    seq: int = 0
    """Identifies this write for `Raft.persisted`; 0 if there is nothing to write."""
    hard_state: HardState | None = None
    truncate_from: int | None = None
    """Remove the entries from this index on, before appending `entries`."""
    entries: tuple[Entry, ...] = ()
    flush: bool = False
    """Flush this output and all earlier ones now. Otherwise a later output asks for it."""
    messages: list[Message] = field(default_factory=list)
    """Send these after the entries above are written. They need not be flushed."""
    commit: int = 0
    """The commit index."""
    barriers: list[BarrierResult] = field(default_factory=list)
    """Report these after the entries above are written."""
    restore: SnapshotRequest | None = None
    """Fetch this snapshot, then call `Raft.snapshot_installed` or `Raft.snapshot_failed`."""


class Outbox:
    def __init__(self, hard_state: HardState) -> None:
        self.hard_state = hard_state
        self.output = Output()
        self.hard_state_is_durable = True
        self._changed = False
        self._hard_state_seq = 0
        """The `seq` of the output that carries, or will carry, the current hard state."""
        self._next_seq = 1
        self._persisted_seq = 0
        self._held: deque[tuple[int, Message]] = deque()

    def set_hard_state(self, hard_state: HardState) -> None:
        if hard_state != self.hard_state:
            self.hard_state = hard_state
            self._changed = True
            self._hard_state_seq = self._next_seq
            self.hard_state_is_durable = False

    def send(self, message: Message) -> None:
        """Send without waiting for a flush."""
        self.output.messages.append(message)

    def send_when_durable(self, message: Message) -> None:
        if self.hard_state_is_durable:
            self.send(message)
        else:
            self._held.append((self._hard_state_seq, message))

    def persisted(self, seq: int) -> bool:
        """Release the messages that waited for outputs up to `seq`. Returns False if `seq` was reported before."""
        if seq >= self._next_seq:
            raise AssertionError(f"output {seq} was never given")
        if seq <= self._persisted_seq:
            return False
        self._persisted_seq = seq
        self.hard_state_is_durable = self._hard_state_seq <= seq
        while self._held and self._held[0][0] <= seq:
            self.send(self._held.popleft()[1])
        return True

    def take(self, log: RaftLog) -> Output:
        output, self.output = self.output, Output()
        if self._changed or log.has_unwritten:
            output.seq = self._next_seq
            self._next_seq += 1
            if self._changed:
                self._changed = False
                output.hard_state = self.hard_state
                output.flush = True
            output.truncate_from, output.entries = log.take_unwritten(output.seq)
        return output
