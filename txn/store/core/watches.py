"""Watches on a key, a prefix or an index range.

A watch first receives one `Snapshot`, then every later change exactly once, in order. It receives another
`Snapshot` only when a lagging replica installs a Raft snapshot; that event replaces all earlier state.

Callbacks run in a later event-loop iteration, never inside the call that made the change. They may apply batches
and add or cancel watches, including their own. A local store publishes a change when it is applied, before it is
durable. A replicated store publishes it on each node when it is committed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol, TypeAlias

from storage.io.clock import Scheduler
from txn.store.core.indexes import IndexChange
from txn.store.core.ops import Effect, Record
from txn.store.core.schema import IndexKey

_HEAD: Final = 4


class Entry(NamedTuple):
    """One record of a `Snapshot`. `index_key` is set only for index watches."""

    key: str
    record: Record
    index_key: IndexKey | None = None


class Snapshot(NamedTuple):
    """All records that a watch covers after batch `lsn`, ordered by key or index key."""

    lsn: int
    entries: tuple[Entry, ...]


class Change(NamedTuple):
    """The change that batch `lsn` made to one key. `old` is None for a creation and `new` for a deletion.

    An index watch also gets the record's old and new index keys, where None means outside the watched range. A
    record can thus enter the range, leave it, move within it or be updated in place. A record that leaves the range
    was deleted only if `new` is None.
    """

    lsn: int
    key: str
    old: Record | None
    new: Record | None
    old_index_key: IndexKey | None = None
    new_index_key: IndexKey | None = None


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

    @property
    def cancelled(self) -> bool:
        return self._cancelled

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

    def fail(self, error: Exception) -> None:
        """Cancel the watch and raise `error` from an event-loop callback."""
        self.cancel()
        self._scheduler.call_soon(_raise, error)

    def _deliver(self) -> None:
        # Each watch has its own event-loop callback, so an exception cannot affect other watches.
        events, self._queued = self._queued, []
        if events:
            self._callback(events)


class IndexRange(NamedTuple):
    """The entries of one index with low <= index key < high. None means unbounded."""

    name: str
    low: IndexKey | None = None
    high: IndexKey | None = None

    def holds(self, index_key: IndexKey) -> bool:
        return (self.low is None or self.low <= index_key) and (self.high is None or index_key < self.high)


class CommittedState(Protocol):
    """A source of `Snapshot` events, implemented in the `settled` module."""

    def of_key(self, key: str) -> Snapshot: ...

    def of_prefix(self, prefix: str) -> Snapshot: ...

    def of_index(self, index_range: IndexRange) -> Snapshot: ...


class Watches:
    """All watches of a store, indexed by key, prefix and index name."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._by_key: dict[str, list[Watch]] = {}
        self._by_prefix: dict[str, list[Watch]] = {}
        self._prefix_lengths: dict[str, list[int]] = {}
        """The distinct lengths of watched prefixes, grouped by their first `_HEAD` characters.

        A change costs one lookup per length instead of one per watch. Shorter prefixes are grouped under "".
        """
        self._by_index: dict[str, list[tuple[IndexRange, Watch]]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_key or self._by_prefix or self._by_index)

    def add_key(self, key: str, callback: EventCallback, snapshot: Snapshot) -> Watch:
        return self._add(self._by_key, key, callback, snapshot)

    def add_prefix(self, prefix: str, callback: EventCallback, snapshot: Snapshot) -> Watch:
        watch = self._add(self._by_prefix, prefix, callback, snapshot)
        self._sort_prefixes()
        return watch

    def _sort_prefixes(self) -> None:
        lengths: dict[str, set[int]] = {}
        for prefix in self._by_prefix:
            head = prefix[:_HEAD] if len(prefix) >= _HEAD else ""
            lengths.setdefault(head, set()).add(len(prefix))
        self._prefix_lengths = {head: sorted(found) for head, found in lengths.items()}

    def add_index(self, index_range: IndexRange, callback: EventCallback, snapshot: Snapshot) -> Watch:
        def drop(watch: Watch) -> None:
            left = [pair for pair in self._by_index[index_range.name] if pair[1] is not watch]
            if left:
                self._by_index[index_range.name] = left
            else:
                del self._by_index[index_range.name]

        watch = Watch(self._scheduler, callback, drop)
        self._by_index.setdefault(index_range.name, []).append((index_range, watch))
        watch.tell(snapshot)
        return watch

    def _add(
        self, table: dict[str, list[Watch]], name: str, callback: EventCallback, snapshot: Snapshot
    ) -> Watch:
        def drop(watch: Watch) -> None:
            table[name].remove(watch)
            if not table[name]:
                del table[name]
                self._sort_prefixes()

        watch = Watch(self._scheduler, callback, drop)
        table.setdefault(name, []).append(watch)
        watch.tell(snapshot)
        return watch

    def publish(self, lsn: int, effects: Sequence[Effect], index_changes: Sequence[IndexChange]) -> None:
        """Queue the effects of one batch for the matching watches."""
        by_key, by_prefix, lengths = self._by_key, self._by_prefix, self._prefix_lengths
        of_any = lengths.get("", ())
        for key, old, new in effects:
            if not (of_any or key[:_HEAD] in lengths or key in by_key):
                continue
            watching = list(by_key.get(key, ()))
            for length in of_any:
                if length > len(key):
                    break
                watching += by_prefix.get(key[:length], ())
            for length in lengths.get(key[:_HEAD], ()):
                if length > len(key):
                    break
                watching += by_prefix.get(key[:length], ())
            if watching:
                change = Change(lsn, key, old, new)
                for watch in watching:
                    watch.tell(change)
        if self._by_index:
            for index_change in index_changes:
                self._publish_index(lsn, index_change)

    def restart(self, settled: CommittedState) -> None:
        """Send every watch a new `Snapshot` that replaces its earlier state."""
        for key, watches in self._by_key.items():
            for watch in watches:
                watch.tell(settled.of_key(key))
        for prefix, watches in self._by_prefix.items():
            for watch in watches:
                watch.tell(settled.of_prefix(prefix))
        for pairs in list(self._by_index.values()):
            for index_range, watch in pairs:
                try:
                    watch.tell(settled.of_index(index_range))
                except TypeError as error:
                    watch.fail(error)

    def _publish_index(self, lsn: int, index_change: IndexChange) -> None:
        key, old, new = index_change.effect
        old_key, new_key = index_change.old_key, index_change.new_key
        for index_range, watch in self._by_index.get(index_change.owner.name, ()):
            try:
                old_inside = old_key if old_key is not None and index_range.holds(old_key) else None
                new_inside = new_key if new_key is not None and index_range.holds(new_key) else None
            except TypeError as error:
                # The watch's bounds do not match the index's key types. Fail the watch, not the writer.
                watch.fail(error)
                continue
            if old_inside is not None or new_inside is not None:
                watch.tell(Change(lsn, key, old, new, old_inside, new_inside))


def _raise(error: Exception) -> None:
    raise error
