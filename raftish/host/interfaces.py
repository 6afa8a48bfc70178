"""The interfaces that an application implements for the Raft host."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from raftish.core.entries import Entry, HardState
from raftish.core.log import LogView
from raftish.core.membership import Membership
from raftish.core.messages import Message, SnapshotRequest
from raftish.net.datagram import Beat

Done = Callable[[Exception | None], None]


class GroupLog(LogView, Protocol):
    """A group's log. Callbacks never run synchronously. `entries` raises OSError if a read fails or finds damage.

    A log can avoid waiting for the device. `entries` may return nothing and call
    `Group.entries_loaded` later. A method `await_write(callback) -> bool` may return True while writes are
    in progress, and call back when they are done. Such a log also needs `finish_writes()`, which blocks until they are
    done and raises OSError if one has failed.
    """

    def write(self, truncate_from: int | None, entries: Sequence[Entry]) -> None:
        """Truncate the log if requested, then append. Raises OSError."""
        ...

    def when_all_durable(self, callback: Done) -> None:
        """Call `callback` when everything written so far is flushed."""
        ...


class HardStates(Protocol):
    """The store for the hard states of all groups of a node."""

    def write(self, group: int, hard_state: HardState) -> None:
        """Write the state to the page cache. A failure is reported by `when_all_durable`."""
        ...

    def when_all_durable(self, callback: Done) -> None: ...


class Network(Protocol):
    """The transport to other nodes. It never blocks, and may drop messages."""

    def send(self, peer: int, messages: Sequence[tuple[int, Message]]) -> None: ...

    def send_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        """Send a node heartbeat, even if `beats` is empty. The peer gets it through `Host.received_beats`."""
        ...


class Machine(Protocol):
    """The application's state machine. The host calls these methods, which must not raise unless they say so."""

    def committed_to(self, index: int) -> None:
        """Apply the log up to `index`, which is committed and written. Raises OSError if the log is unreadable."""
        ...

    def led_by(self, leader: int | None, term: int) -> None:
        """Report a change of leader or term. All entries of the log have been written at this point."""
        ...

    def restore(self, request: SnapshotRequest, done: Done) -> None:
        """Durably replace the log and the state with committed entries that reach at least `request.index`."""
        ...

    def members_in_log(self) -> Iterable[tuple[int, Membership]] | None:
        """Return the configurations in the restored log, as `Host.add` takes them. None selects the request's."""
        ...
