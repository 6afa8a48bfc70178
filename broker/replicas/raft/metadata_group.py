"""This node's replica of the metadata Raft group. It applies committed entries to the metadata store.

    <directory>/log/                   the Raft log (`FileLog`)
    <directory>/snapshot-0000000001    the store at some index, with [term, membership index, membership]

A new leader is CATCHING_UP until it has applied the first entry of its term, so its store holds everything that earlier
leaders committed. When it stops leading, `on_follow` is called before any writer learns the fate of an uncommitted
batch.

The log keeps all entries after the last durable snapshot, and `keep_bytes` before it for followers that are a little
behind. A follower that is further behind fetches the snapshot.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Final

from broker.metadata.fatal import Fatal
from broker.peers.transfer import CHUNK_BYTES, FetchFailed
from broker.replicas.raft.metadata_fetch import SnapshotSource, fetch_snapshot
from broker.replicas.raft.raft_log import CorruptRaftLog, FileLog, LogLimits
from raftish.core import membership
from raftish.core.entries import Entry, HardState, Kind
from raftish.core.membership import Membership
from raftish.core.messages import SnapshotRequest
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import Group, GroupFailed
from raftish.host.host import Host
from raftish.host.interfaces import Done
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import Task, TaskScope, completion
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from txn.store import Diverged, MetaStore, NotLeading, Options, StoreFailed, TryAgain
from txn.store.frames import Image
from txn.store.replicated import Replicated

METADATA_GROUP: Final = 2
"""The id of the metadata Raft group. Id 1 is `PEER_MESSAGES`."""
_APPLY_BYTES: Final = 1 << 20


class Role(Enum):
    FOLLOWING = "following"
    CATCHING_UP = "catching up"
    LEADING = "leading"


class _Proposer:
    """Proposes the store's batches during one term."""

    def __init__(self, group: Group, term: int) -> None:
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

    def propose(self, payload: bytes) -> int:
        try:
            return self._group.propose([payload]).last
        except NotNow as refusal:
            raise TryAgain(str(refusal)) from refusal
        except (NotLeader, GroupFailed) as refusal:
            raise NotLeading(self._group.leader) from refusal


class MetadataGroup:
    """The state machine of the metadata group. The constructor blocks while it reads the snapshot and the log."""

    group: Group

    def __init__(
        self,
        node_id: int,
        disk: Disk,
        scheduler: Scheduler,
        directory: str,
        *,
        rpc: RpcEndpoint,
        on_lead: Callable[[MetaStore, int], None],
        on_follow: Callable[[], None],
        fatal: Callable[[Exception], None],
        options: Options | None = None,
        limits: LogLimits = LogLimits(),  # noqa: B008 - frozen
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        """Load the replica from `directory`.

        Args:
            on_lead: Called with a writable store and the term when this node is ready to lead.
            on_follow: Called when that store stops accepting writes.
            fatal: Called when the node has to stop.

        Raises:
            OSError, CorruptRaftLog, CorruptStore: The files are unreadable or damaged.
        """
        self._node_id = node_id
        self._disk = disk
        self._scheduler = scheduler
        self._rpc = rpc
        self._tasks = TaskScope()
        self._on_lead = on_lead
        self._on_follow = on_follow
        self._fatal = fatal
        self.replicated = Replicated.open(disk, directory, scheduler, options)
        self.log = FileLog(disk, scheduler, f"{directory}/log", part_bytes=limits.part_bytes)
        self._applied_term = 0
        self._members: tuple[int, Membership] | None = None
        self._load_snapshot_header()
        self._check_log()
        snapshots = self.replicated.snapshots
        snapshots.when_log_durable = self.log.when_all_durable
        snapshots.published = lambda lsn: self.log.trim(lsn, limits.keep_bytes)
        snapshots.failed = self._fail
        self._source = SnapshotSource(snapshots, scheduler, rpc, chunk_bytes=chunk_bytes, failed=self._fail)
        self._fetches: dict[int, Task[Image]] = {}
        """The running snapshot transfer, if any, by its source node."""
        self._leading_term = 0
        self._store: MetaStore | None = None
        self._proposer: _Proposer | None = None
        self._is_closed = False

    def join(self, host: Host, hard_state: HardState, first: Membership) -> None:
        """Start taking part in Raft. `first` is the initial membership, used if no snapshot has a later one."""
        known = self.known_members(first)
        self._members = known[0]
        # Its heartbeats share the datagrams of the node heartbeats, and keep every node's idea of the controller fresh.
        self.group = host.add(METADATA_GROUP, self.log, hard_state, known, self, may_quiesce=False)

    @property
    def role(self) -> Role:
        if self._store is not None:
            return Role.LEADING
        return Role.CATCHING_UP if self._leading_term else Role.FOLLOWING

    def known_members(self, first: Membership) -> list[tuple[int, Membership]]:
        """Return (index, membership) of the last applied configuration, or else of `first`, and of all later ones."""
        applied = self._members or (0, first)
        return [applied, *self.log.members_after(applied[0])]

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
        """Stop taking part. Later calls from the host are ignored."""
        if self._is_closed:
            return
        self._end_leadership(None)
        self._is_closed = True
        self._source.close()
        self._tasks.close()
        self.replicated.fail(StoreFailed("this node has stopped its metadata replica"))

    # Called by the Raft host.

    def committed_to(self, index: int) -> None:
        # The store's snapshot may be ahead of the log.
        first = self.replicated.applied_lsn + 1
        try:
            while first <= index and not self._is_closed:
                for entry in self.log.entries(first, index, _APPLY_BYTES):
                    self._apply(entry)
                    first += 1
        except Diverged as error:
            self._fail(error)
        if not self._is_closed:
            if self.replicated.snapshots.is_due:
                self.snapshot()
            self._lead_if_caught_up()

    def _apply(self, entry: Entry) -> None:
        own = self.role is Role.LEADING and entry.term == self._leading_term
        if not own and self.role is Role.LEADING:
            # A new leader's entries can be applied before `led_by` reports that leader.
            self._end_leadership(None)
        if entry.kind is Kind.NORMAL:
            self.replicated.committed(entry.index, entry.payload, own=own)
        else:
            self.replicated.passed(entry.index, own=own)
            if entry.kind is Kind.MEMBERSHIP:
                self._members = (entry.index, membership.decode(entry.payload))
        self._applied_term = entry.term

    def led_by(self, leader: int | None, term: int) -> None:
        if self._is_closed:
            return
        if self.group.failure is not None:
            self._fail(Fatal(f"the metadata log has failed on this node: {self.group.failure}"))
            return
        for source, fetch in list(self._fetches.items()):
            if source != leader:
                fetch.cancel(FetchFailed(f"node {source} is no longer the leader"))
        if leader != self._node_id:
            self._end_leadership(leader)
            return
        if self._leading_term != term:
            self._end_leadership(None)
            self._leading_term = term
        self._lead_if_caught_up()

    def restore(self, request: SnapshotRequest, done: Done) -> None:
        """Install the leader's snapshot, and restart the log at `request.index`.

        The snapshot may be newer than that index. The entries in between are skipped when they are committed.
        """
        self._tasks.spawn(self._install_snapshot(request, done))

    def members_in_log(self) -> None:
        """The restored log is empty, so the configuration of the request applies."""

    # Leading.

    # fault point: metadata.lead-if-caught-up
    def _lead_if_caught_up(self) -> None:
        if self.role is Role.CATCHING_UP and self._applied_term == self._leading_term:
            self._proposer = _Proposer(self.group, self._leading_term)
            self._store = self.replicated.lead(self._proposer)
            self._scheduler.call_soon(self._begin, self._store, self._leading_term)

    def _begin(self, store: MetaStore, term: int) -> None:
        if store is self._store:
            self._on_lead(store, term)

    def _end_leadership(self, leader: int | None) -> None:
        began = self.role is Role.LEADING
        self._leading_term = 0
        self._store = self._proposer = None
        # This rolls back uncommitted batches. Their writers are told in a later event-loop iteration.
        self.replicated.follow(leader)
        if began:
            self._on_follow()

    # Snapshots.

    def snapshot(self) -> None:
        """Start a snapshot, unless one is being written."""
        index, members = self._members or (0, None)
        packed = membership.encode(members) if members is not None else b""
        self.replicated.snapshot([self._applied_term, index, packed])

    def _load_snapshot_header(self) -> None:
        """Take the term and the membership from the snapshot that the store was loaded from."""
        if self.replicated.note is not None:
            self._applied_term, index, packed = self.replicated.note
            self._members = (index, membership.decode(packed))

    def _check_log(self) -> None:
        """Raise `CorruptRaftLog` if there is a gap between the snapshot and the log.

        A log that ends before the snapshot, or diverges after it, needs no repair: Raft fixes it like any other, and
        entries that the snapshot covers are skipped.
        """
        lsn = self.replicated.applied_lsn
        if self.log.first_index > lsn + 1:
            raise CorruptRaftLog(
                f"the log begins with entry {self.log.first_index}, and the snapshot ends with {lsn}"
            )

    async def _install_snapshot(self, request: SnapshotRequest, done: Done) -> None:
        try:
            image = await self._fetch_snapshot(request)
            await completion(partial(self.replicated.snapshots.take_fetched, image))
            await completion(self.log.when_all_durable)
            if image.lsn > self.replicated.applied_lsn:
                self.replicated.restore(image)
                self._load_snapshot_header()
            self.log.restart_at(request.index, request.index_term)
        except FetchFailed as error:
            self._scheduler.call_soon(done, error)
        except Exception as error:  # noqa: BLE001 - a half-installed snapshot must stop the node
            self._fail(error)
        else:
            done(None)

    async def _fetch_snapshot(self, request: SnapshotRequest) -> Image:
        fetch = fetch_snapshot(
            self.replicated.snapshots, self._disk, self._rpc, request.source, request.index
        )
        task = self._fetches[request.source] = Task(fetch)
        try:
            return await task
        finally:
            del self._fetches[request.source]

    def _fail(self, error: Exception) -> None:
        self.close()
        self._fatal(error)
