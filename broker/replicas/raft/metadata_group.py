"""This node's replica of the metadata Raft group. It applies committed entries to the metadata store.

A new leader is CATCHING_UP until it has applied the first entry of its term, so its store holds everything that earlier
leaders committed. When it stops leading, `on_follow` is called before any writer learns the fate of an uncommitted
batch.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from enum import Enum
from functools import partial
from typing import Final

from broker.metadata.fatal import Fatal
from broker.peers.transfer import FetchFailed
from broker.replicas.raft.metadata_log import SNAPSHOT_KEY, MetadataLog, encode_record
from broker.replicas.raft.refill import Refills
from raftish.core.entries import HardState
from raftish.core.membership import Membership
from raftish.core.messages import SnapshotRequest
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import Group, GroupFailed
from raftish.host.host import Host
from raftish.host.interfaces import Done
from raftish.tasks import Task, TaskScope, completion, sleep
from storage.io.clock import Scheduler
from storage.segment.format import CorruptLog
from storage.segment.numbering import EntryLike
from storage.segment.payloads import Roll, encode_roll
from txn.store import Diverged, MetaStore, NotLeading, Options, StoreFailed, TryAgain
from txn.store.replicated import Replicated
from wire.records.encoding import Record

METADATA_GROUP: Final = 2
"""The id of the metadata Raft group. Id 1 is `PEER_MESSAGES`."""


class Role(Enum):
    FOLLOWING = "following"
    CATCHING_UP = "catching up"
    LEADING = "leading"


class _Proposer:
    """Proposes the store's batches during one term."""

    def __init__(self, group: Group, scheduler: Scheduler, term: int, next_offset: int) -> None:
        self._scheduler = scheduler
        self._next_offset = next_offset
        self._group = group
        self._term = term
        self._barriers_started = self._barriers_completed = 0

    def next_lsn(self) -> int:
        raft = self._group.raft
        if self._group.failure is not None or raft.leadership is None or raft.term != self._term:
            raise NotLeading(raft.leader if raft.leader != raft.node_id else None)
        if raft.leadership.transfer_target is not None:
            raise TryAgain(f"leadership is being transferred to node {raft.leadership.transfer_target}")
        if raft.leadership.is_nearly_full:
            raise TryAgain("too many metadata writes are uncommitted")
        return self._group.next_index

    def barrier(self, done: Done) -> None:
        self._barriers_started += 1
        number = self._barriers_started

        def completed(error: Exception | None) -> None:
            if error is None:
                self._barriers_completed = number
            done(None if error is None else NotLeading(self._group.leader))

        self._group.barrier(completed, self._term)

    def begin_confirmation(self) -> Callable[[Done], None]:
        """See `MetadataGroup.begin_confirmation`."""
        raft, index, barriers = self._group.raft, self._group.next_index, self._barriers_started

        def confirm(done: Done) -> None:
            has_committed = raft.is_leader and raft.term == self._term and raft.commit >= index
            if has_committed or self._barriers_completed > barriers:
                done(None)
            else:
                self.barrier(done)

        return confirm

    def propose(self, payload: bytes | None, key: bytes | None = None) -> int:
        record = Record(key, payload, timestamp=self._scheduler.now_ms())
        index = self._propose_entry(encode_record(record, self._next_offset, self._term))
        self._next_offset += 1
        return index

    def roll(self, segment_id: int) -> None:
        self._propose_entry(encode_roll(Roll(segment_id, self._scheduler.now_ms())))

    def _propose_entry(self, payload: bytes) -> int:
        self.next_lsn()
        try:
            return self._group.propose([payload]).last
        except NotNow as refusal:
            raise TryAgain(str(refusal)) from refusal
        except (NotLeader, GroupFailed) as refusal:
            raise NotLeading(self._group.leader) from refusal


class MetadataGroup:
    """The state machine of the metadata group. The constructor blocks while it reads the log."""

    group: Group

    def __init__(
        self,
        log: MetadataLog,
        scheduler: Scheduler,
        refills: Refills,
        *,
        on_lead: Callable[[MetaStore, int], None],
        on_follow: Callable[[], None],
        fatal: Callable[[Exception], None],
        options: Options | None = None,
    ) -> None:
        """Load the store from `log`.

        Args:
            on_lead: Called with a writable store and the term when this node is ready to lead.
            on_follow: Called when that store stops accepting writes.
            fatal: Called when the node has to stop.

        Raises:
            OSError, CorruptLog: The files are unreadable or damaged.
        """
        self._node_id = refills.node_id
        self._scheduler = scheduler
        self._refills = refills
        self._tasks = TaskScope()
        self._on_lead = on_lead
        self._on_follow = on_follow
        self._fatal = fatal
        self._options = options or Options()
        self.log = log
        self.replicated = Replicated(scheduler, self._options, log.load())
        log.on_failed = self._fail
        self._applied_term = 0
        self._snapshot: Task[None] | None = None
        self._leading_term = 0
        self._store: MetaStore | None = None
        self._proposer: _Proposer | None = None
        self._is_closed = False

    def join(self, host: Host, hard_state: HardState, first: Membership) -> None:
        """Start taking part in Raft. `first` is the initial membership, used if the log has no later one."""
        known = self.known_members(first)
        # Its heartbeats share the datagrams of the node heartbeats, and keep every node's idea of the controller fresh.
        self.group = self.log.group = host.add(
            METADATA_GROUP,
            self.log,
            hard_state,
            known,
            self,
            commit=self.replicated.applied_lsn,
            may_quiesce=False,
        )
        self._refills.replicas[METADATA_GROUP] = self.log.replica

    @property
    def role(self) -> Role:
        if self._store is not None:
            return Role.LEADING
        return Role.CATCHING_UP if self._leading_term else Role.FOLLOWING

    def known_members(self, first: Membership) -> list[tuple[int, Membership]]:
        """Return (index, membership) of each configuration in the log. The oldest may be `first`."""
        self.log.founders = first
        return list(self.log.members_in_log())

    @property
    def view(self) -> MetaStore:
        """The store for reads and watches. It stays valid across terms."""
        return self.replicated.view

    @property
    def store(self) -> MetaStore:
        """The writable store while this node leads. Otherwise `view`, whose `apply` raises `NotLeading`."""
        return self._store if self._store is not None else self.replicated.view

    def confirm(self, done: Done) -> None:
        """Confirm that what was just read from `store` is committed and was the latest state.

        Args:
            done: Gets None if so. Otherwise it gets an error, which is `NotLeading` if this node is not the leader.
        """
        store = self._store
        if store is None:
            self._scheduler.call_soon(done, NotLeading(self.group.leader))
            return
        lsn = store.lsn
        store.when_replicated(lambda error: store.when_durable(lsn, done) if error is None else done(error))

    def begin_confirmation(self) -> Callable[[Done], None]:
        """Return a function that calls `done(None)` once it is certain that this node leads the metadata right now.

        A commit or a barrier that begins after this call is proof enough, so the function starts a barrier only if
        there was none. It calls `done(NotLeading)` if the node is deposed. Only a leader may call this.
        """
        assert self._proposer is not None
        return self._proposer.begin_confirmation()

    def close(self) -> None:
        """Stop taking part. Later calls from the host are ignored. The owner closes `log`."""
        if self._is_closed:
            return
        self._end_leadership(None)
        self._is_closed = True
        self._refills.replicas.pop(METADATA_GROUP, None)
        self._tasks.close()
        self.replicated.fail(StoreFailed("this node has stopped its metadata replica"))

    # Called by the Raft host.

    def committed_to(self, index: int) -> None:
        if self._is_closed:
            return
        try:
            for entry, batch in self.log.take_committed(index):
                self._apply(entry, batch)
        except Diverged as error:
            self._fail(error)
        self._lead_if_caught_up()
        if self.role is Role.LEADING and self.log.is_roll_due(self._options.snapshot_log_bytes):
            self.snapshot()

    def _apply(self, entry: EntryLike, batch: bytes | None) -> None:
        own = self.role is Role.LEADING and entry.term == self._leading_term
        if not own and self.role is Role.LEADING:
            # A new leader's entries can be applied before `led_by` reports that leader.
            self._end_leadership(None)
        if batch is not None:
            self.replicated.committed(entry.index, batch, own=own)
        else:
            self.replicated.passed(entry.index, own=own)
        self._applied_term = entry.term

    def led_by(self, leader: int | None, term: int) -> None:
        if self._is_closed:
            return
        if self.group.failure is not None:
            self._fail(Fatal(f"the metadata log has failed on this node: {self.group.failure}"))
            return
        if leader != self._node_id:
            self._end_leadership(leader)
            return
        if self._leading_term != term:
            self._end_leadership(None)
            self._leading_term = term
        self._lead_if_caught_up()

    def restore(self, request: SnapshotRequest, done: Done) -> None:
        self._tasks.spawn(self._install_snapshot(request, done))

    def members_in_log(self) -> Iterable[tuple[int, Membership]]:
        return self.log.members_in_log()

    # Leading.

    # fault point: metadata.lead-if-caught-up
    def _lead_if_caught_up(self) -> None:
        if self.role is Role.CATCHING_UP and self._applied_term == self._leading_term:
            end_offset = self.log.replica.partition(0).end_offset
            self._proposer = _Proposer(self.group, self._scheduler, self._leading_term, end_offset)
            self._store = self.replicated.lead(self._proposer)
            self._scheduler.call_soon(self._begin, self._store, self._leading_term)

    def _begin(self, store: MetaStore, term: int) -> None:
        if store is self._store:
            self._on_lead(store, term)

    def _end_leadership(self, leader: int | None) -> None:
        began = self.role is Role.LEADING
        self._leading_term = 0
        self._store = self._proposer = None
        if self._snapshot is not None:
            self._snapshot.cancel()
        # This rolls back uncommitted batches. Their writers are told in a later event-loop iteration.
        self.replicated.follow(leader)
        if began:
            self._on_follow()

    # Snapshots.

    def snapshot(self) -> None:
        """Start a new segment and write a snapshot into it, unless one is being written. Only a leader may."""
        assert self._proposer is not None
        if self._snapshot is None or self._snapshot.is_done:
            self._snapshot = self._tasks.spawn(self._write_snapshot(self._proposer))

    async def _write_snapshot(self, proposer: _Proposer) -> None:
        # A snapshot that Raft refuses stays incomplete. The log is then trimmed one segment later.
        with contextlib.suppress(StoreFailed):
            await sleep(self._scheduler, self._options.snapshot_pause_ms)
            proposer.roll(self.log.next_segment_id())
            for part in self.replicated.snapshot_parts():
                proposer.propose(part, SNAPSHOT_KEY)
                await sleep(self._scheduler, self._options.snapshot_pause_ms)
            end = proposer.propose(None, SNAPSHOT_KEY)
            await completion(partial(self.view.when_durable, end))

    async def _install_snapshot(self, request: SnapshotRequest, done: Done) -> None:
        try:
            # It takes no turn, because the whole node would wait for the copies of large ranges.
            await self._refills.install_snapshot(METADATA_GROUP, self.log.deleter, request)
            self.log.reopen()
            self.replicated.restore(self.log.load())
        except FetchFailed as error:
            done(error)
        except (OSError, CorruptLog) as error:
            self._fail(error)
        else:
            self._refills.replicas[METADATA_GROUP] = self.log.replica
            done(None)

    def _fail(self, error: Exception) -> None:
        self.close()
        self._fatal(error)
