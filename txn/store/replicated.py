"""One node's copy of a Raft-replicated store. Every node applies the committed batches in the same order.

`view` exposes everything committed and applied on this node, and its watches receive each change once, in order.
`lead` returns a writable store that is valid until `follow`. A leader applies batches before they commit, and
`follow` rolls back those that are still uncommitted. For that, each uncommitted batch keeps the records it
replaced.

A batch's lsn is its index in the Raft log. Entries that are not batches also take indexes; see `passed`. The owner,
such as `broker/replicas/raft/metadata_group.py`, runs Raft itself.
"""

from __future__ import annotations

import gc
from collections.abc import Sequence

import msgpack

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from txn.store.core.errors import Diverged, InvalidOperation, NotLeading, StoreFailed
from txn.store.core.ops import Record, Value
from txn.store.core.schema import Options
from txn.store.core.state import Batch, State
from txn.store.core.watches import Entry, Snapshot, Watches
from txn.store.frames import Image
from txn.store.leading import FollowerJournal, LeaderJournal, Proposer
from txn.store.replicated_snapshots import ReplicatedSnapshots, load_newest
from txn.store.store import MetaStore


class Replicated:
    """The state machine of a replicated store. Create it with `open`."""

    def __init__(
        self, disk: Disk, directory: str, scheduler: Scheduler, options: Options, image: Image
    ) -> None:
        self.applied_lsn = image.lsn
        """The index of the last applied Raft entry, whether or not it is a batch."""
        self.note: Value = image.note
        """The owner's data from the snapshot that was last loaded or installed, or None."""
        self._options = options
        self._scheduler = scheduler
        self._committed_lsn = image.lsn
        self._state = State(max_key_bytes=options.max_key_bytes, records=image.records, lsn=image.lsn)
        self._watches = Watches(scheduler, self._committed_under)
        self._leading: LeaderJournal | None = None
        self.snapshots = ReplicatedSnapshots(
            disk, directory, scheduler, options, self._state, image.snapshot_bytes
        )
        self._following = FollowerJournal(scheduler, image.lsn)
        self.view = self._store(self._following)
        """A read-only store for the node's lifetime. On the leader, reads include uncommitted batches."""

    @classmethod
    def open(
        cls, disk: Disk, directory: str, scheduler: Scheduler, options: Options | None = None
    ) -> Replicated:
        """Load the newest snapshot, or start empty if there is none. Blocks on disk I/O.

        Raises `CorruptStore`, `UnknownFormat` or OSError.
        """
        # Loading creates millions of live objects, and collecting would double its time.
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return cls(disk, directory, scheduler, options or Options(), load_newest(disk, directory))
        finally:
            if was_enabled:
                gc.enable()

    def _store(self, journal: FollowerJournal | LeaderJournal) -> MetaStore:
        return MetaStore(self._options, self._state, journal, self._watches)

    @property
    def _uncommitted(self) -> Sequence[Batch]:
        return self._leading.uncommitted if self._leading is not None else ()

    def _committed_under(self, prefix: str) -> Snapshot:
        found: dict[str, Record | None] = dict(self._state.scan(prefix, None, None))
        for batch in reversed(self._uncommitted):
            found.update((key, old) for key, old, _ in batch.effects if key.startswith(prefix))
        entries = tuple(Entry(key, record) for key, record in sorted(found.items()) if record is not None)
        return Snapshot(self._committed_lsn, entries)

    # Called by the Raft group.

    def committed(self, lsn: int, payload: bytes, *, own: bool) -> None:
        """Apply the committed batch at `lsn`.

        Args:
            own: Whether this node proposed the batch since the last `lead`, with no `follow` in between.

        Raises:
            Diverged: The batch does not match the local state and was not applied.
        """
        if lsn <= self.applied_lsn:
            return
        if own:
            assert self._leading is not None
            batch = self._leading.uncommitted.popleft()
            if batch.lsn != lsn:
                raise Diverged(f"batch {lsn} was committed, but this leader expected batch {batch.lsn}")
        else:
            self._roll_back()
            batch = self._decode(lsn, payload)
            self._state.commit(batch)
        self._committed_lsn = lsn
        self.snapshots.grew(len(payload))
        self._watches.publish(lsn, batch.effects)
        self._advance(lsn)

    def passed(self, lsn: int, *, own: bool) -> None:
        """Advance past a committed entry that is not a batch."""
        if lsn > self.applied_lsn:
            if not own:
                self._roll_back()
            self._advance(lsn)

    def _advance(self, lsn: int) -> None:
        self.applied_lsn = lsn
        self._following.applied(lsn)
        if self._leading is not None:
            self._leading.committed(lsn)

    def _decode(self, lsn: int, payload: bytes) -> Batch:
        try:
            _, flat, deletes = msgpack.unpackb(payload, strict_map_key=False)
            puts = dict(zip(flat[::2], flat[1::2], strict=True))
            return self._state.plan_given(lsn, puts, deletes)
        except (ValueError, TypeError, msgpack.UnpackException, InvalidOperation) as error:
            raise Diverged(f"committed batch {lsn} does not apply to the local state: {error}") from error

    # Leadership.

    def lead(self, proposer: Proposer) -> MetaStore:
        """Return a writable store for this term. All entries committed in earlier terms must be applied."""
        assert self._leading is None, "this node leads already"
        self._leading = LeaderJournal(self._scheduler, proposer, self.applied_lsn)
        return self._store(self._leading)

    def follow(self, leader: int | None) -> None:
        """Step down and roll back uncommitted batches. Idempotent."""
        self._following.leader = leader
        if self._leading is not None:
            self._roll_back()
            self._leading.end(NotLeading(leader))
            self._leading = None

    # fault point: metadata.roll-back
    def _roll_back(self) -> None:
        """Undo this node's uncommitted batches."""
        if self._leading is not None and self._leading.uncommitted:
            self._state.undo(list(self._uncommitted), self._committed_lsn)
            self._leading.uncommitted.clear()

    # Snapshots.

    def snapshot(self, note: Value) -> None:
        """Start writing a snapshot of the committed state, unless one is in progress."""
        self.snapshots.begin(self.applied_lsn, list(self._uncommitted), note)

    def restore(self, image: Image) -> None:
        """Install another node's snapshot, unless the local state is at least as new.

        Each watch receives a new `Snapshot` event.
        """
        if image.lsn <= self.applied_lsn:
            return
        self.follow(self._following.leader)
        self.snapshots.drop()
        self._state.replace(image.records, image.lsn)
        self._committed_lsn = image.lsn
        self.note = image.note
        self._watches.restart()
        self._advance(image.lsn)

    # Shutdown.

    def fail(self, failure: StoreFailed) -> None:
        """Stop participating in the Raft group. Reads still work."""
        self.follow(None)
        self._following.end(failure)
        self.snapshots.stop()
