"""One node's copy of a Raft-replicated store. Every node applies the committed batches in the same order.

`view` exposes everything committed and applied on this node, and its watches receive each change once, in order.
`lead` returns a writable store that is valid until `follow`. A leader applies batches before they commit, and
`follow` rolls back those that are still uncommitted. For that, each uncommitted batch keeps the records it
replaced.

A batch's lsn is its index in the Raft log. Entries that are not batches also take indexes; see `passed`. The owner,
such as `broker/replicas/raft/metadata_group.py`, runs Raft and stores the log and the snapshots.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import msgpack

from storage.io.clock import Scheduler
from txn.store.core.errors import Diverged, InvalidOperation, NotLeading, StoreFailed
from txn.store.core.ops import Record, Value
from txn.store.core.schema import Options
from txn.store.core.state import Batch, State
from txn.store.core.watches import Entry, Snapshot, Watches
from txn.store.leading import FollowerJournal, LeaderJournal, Proposer
from txn.store.store import MetaStore


def decode_batch(payload: bytes) -> tuple[dict[str, Value], list[str]]:
    """Return the new values and the deleted keys of a batch as `MetaStore` encodes it."""
    _, flat, deletes = msgpack.unpackb(payload, strict_map_key=False)
    return dict(zip(flat[::2], flat[1::2], strict=True)), deletes


@dataclass(slots=True)
class Image:
    """A store's records as of `lsn`, rebuilt from its log. The defaults describe an empty store.

    Add the batches and the snapshot parts in log order, from the start of the log or from before a complete snapshot.
    """

    records: dict[str, Record] = field(default_factory=dict)
    lsn: int = 0

    def add_batch(self, lsn: int, payload: bytes) -> None:
        puts, deletes = decode_batch(payload)
        self.records.update((key, Record(value, lsn)) for key, value in puts.items())
        for key in deletes:
            self.records.pop(key, None)  # The snapshot may not have reached this key yet.

    def add_snapshot_part(self, part: bytes) -> None:
        for key, value, version in msgpack.unpackb(part, strict_map_key=False):
            self.records[key] = Record(value, version)


class Replicated:
    """The state machine of a replicated store."""

    def __init__(self, scheduler: Scheduler, options: Options, image: Image) -> None:
        self.applied_lsn = image.lsn
        """The index of the last applied Raft entry, whether or not it is a batch."""
        self._options = options
        self._scheduler = scheduler
        self._committed_lsn = image.lsn
        self._state = State(max_key_bytes=options.max_key_bytes, records=image.records, lsn=image.lsn)
        self._watches = Watches(scheduler, self._committed_under)
        self._leading: LeaderJournal | None = None
        self._following = FollowerJournal(scheduler, image.lsn)
        self.view = self._store(self._following)
        """A read-only store for the node's lifetime. On the leader, reads include uncommitted batches."""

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
            return self._state.plan_given(lsn, *decode_batch(payload))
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

    def snapshot_parts(self) -> Iterator[bytes]:
        """Yield the leader's records with their versions, in parts for `Image.add_snapshot_part`.

        The store may change between two parts. Each part must be proposed before the next batch, because it shows
        the records as all batches so far have left them, committed or not.
        """
        options, packer, after = self._options, msgpack.Packer(), None
        while True:
            items, size_bytes = [], 0
            for key, record in self._state.scan("", after, options.snapshot_step_records):
                items.append(packer.pack([key, *record]))
                after, size_bytes = key, size_bytes + len(items[-1])
                if size_bytes >= options.snapshot_step_bytes:
                    break
            if not items:
                return
            yield b"".join([packer.pack_array_header(len(items)), *items])

    def restore(self, image: Image) -> None:
        """Install another node's snapshot, unless the local state is at least as new.

        Each watch receives a new `Snapshot` event.
        """
        if image.lsn <= self.applied_lsn:
            return
        self.follow(self._following.leader)
        self._state.replace(image.records, image.lsn)
        self._committed_lsn = image.lsn
        self._watches.restart()
        self._advance(image.lsn)

    # Shutdown.

    def fail(self, failure: StoreFailed) -> None:
        """Stop participating in the Raft group. Reads still work."""
        self.follow(None)
        self._following.end(failure)
