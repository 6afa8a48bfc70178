"""Watches on the committed records under a prefix.

A watch first receives one `Snapshot`, then every later change exactly once, in order. It receives another
`Snapshot` only when a lagging replica installs a Raft snapshot; that event replaces all earlier state.

Callbacks run in a later event-loop iteration, never inside the call that made the change. They may apply batches
and add or cancel watches, including their own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

from storage.io.clock import Scheduler
from txn.store.core.ops import Effect, Record


class Entry(NamedTuple):
    """One record of a `Snapshot`."""

    key: str
    record: Record


class Snapshot(NamedTuple):
    """All records that a watch covers after batch `lsn`, ordered by key."""

    lsn: int
    entries: tuple[Entry, ...]


class Change(NamedTuple):
    """The change that batch `lsn` made to one key. `old` is None for a creation and `new` for a deletion."""

    lsn: int
    key: str
    old: Record | None
    new: Record | None


Event: TypeAlias = Snapshot | Change
EventCallback: TypeAlias = Callable[[list[Event]], None]


class Watch:
    """A subscription that delivers events until it is cancelled."""

    def __init__(self, scheduler: Scheduler, callback: EventCallback, drop: Callable[[Watch], None]) -> None:
        self._scheduler = scheduler
        self._callback = callback
        self._drop = drop
        self._queued: list[Event] = []
        self._cancelled = False

    def cancel(self) -> None:
        """Stop the watch and discard its queued events. Idempotent."""
        if not self._cancelled:
            self._cancelled = True
            self._queued = []
            self._drop(self)

    def tell(self, event: Event) -> None:
        if not self._queued:
            self._scheduler.call_soon(self._deliver)
        self._queued.append(event)

    def _deliver(self) -> None:
        # Each watch has its own event-loop callback, so an exception cannot affect other watches.
        events, self._queued = self._queued, []
        if events:
            self._callback(events)


class Watches:
    """All watches of a store. `snapshot_of` returns the committed records under a prefix."""

    def __init__(self, scheduler: Scheduler, snapshot_of: Callable[[str], Snapshot]) -> None:
        self._scheduler = scheduler
        self._snapshot_of = snapshot_of
        self._prefixes: dict[Watch, str] = {}

    def add(self, prefix: str, callback: EventCallback) -> Watch:
        watch = Watch(self._scheduler, callback, self._prefixes.__delitem__)
        self._prefixes[watch] = prefix
        watch.tell(self._snapshot_of(prefix))
        return watch

    def publish(self, lsn: int, effects: Sequence[Effect]) -> None:
        """Queue the effects of one batch for the matching watches."""
        for key, old, new in effects:
            for watch, prefix in self._prefixes.items():
                if key.startswith(prefix):
                    watch.tell(Change(lsn, key, old, new))

    def restart(self) -> None:
        """Send every watch a new `Snapshot` that replaces its earlier state."""
        for watch, prefix in self._prefixes.items():
            watch.tell(self._snapshot_of(prefix))
