"""Adapts a `RangeReplica` to the Raft host: the range's segments are the Raft log, and there is no second copy.

The batches appended in one event-loop iteration are proposed together, so they share one append and one flush. A batch
carries the term of its entry. High watermarks follow the group's commit index and nothing else.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Sequence

from raftish.core import membership
from raftish.core.entries import Entry, HardState, Kind
from raftish.core.membership import Membership
from raftish.core.messages import SnapshotRequest
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import Group, GroupFailed
from raftish.host.host import Host
from raftish.host.interfaces import Done
from storage.io.disk import MAX_LOADS, ColdRead
from storage.log.replicated.replica import RangeReplica
from storage.segment.format import CorruptLog

Restore = Callable[[SnapshotRequest, Done], None]
"""Installs a snapshot, and passes the new replica to `RangeGroup.replaced`."""


class RangeGroup:
    """The `GroupLog` and `Machine` of one range on one node."""

    def __init__(
        self,
        node: int,
        replica: RangeReplica,
        restore: Restore | None = None,
        on_leader: Callable[[], None] = lambda: None,
    ) -> None:
        """`on_leader` is called when the leader or the term changes."""
        self.replica = replica
        self.group: Group | None = None
        self._node = node
        self._restore = restore
        self._on_leader = on_leader
        self._reported_term = 0
        self._loads: dict[int, int] = {}
        """By first index: how often entries that a follower needs were loaded from the device without being read."""
        self._loading: set[int] = set()
        self._readable_from = 0
        """The index after the last sealed segment whose entries could not be read for a follower."""

    def join(
        self,
        host: Host,
        number: int,
        hard_state: HardState,
        *,
        is_new: bool = False,
        may_campaign: bool = True,
    ) -> Group:
        """Add the group to `host`. `hard_state` and the replica must be durable. The other arguments are those of
        `Raft`."""
        self.group = host.add(
            number,
            self,
            hard_state,
            self.members_in_log(),
            self,
            commit=self.replica.commit_index,
            is_new=is_new,
            may_campaign=may_campaign,
        )
        return self.group

    def members_in_log(self) -> Iterable[tuple[int, Membership]]:
        return [(index, membership.decode(packed)) for index, packed in self.replica.chain.members_known()]

    # The log.

    @property
    def first_index(self) -> int:
        return max(self.replica.first_index, self._readable_from)

    @property
    def last_index(self) -> int:
        return self.replica.last_index

    def term_at(self, index: int) -> int | None:
        return self.replica.chain.term_at(index)

    def entries(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        if first in self._loading:
            return ()
        try:
            found = self.replica.chain.entries(
                first, last, max_bytes, cached_only=self._loads.get(first, 0) < MAX_LOADS
            )
        except ColdRead as cold:
            self._load(cold, first)
            return ()
        except CorruptLog as damage:
            self._skip_segment(damage)
            return ()
        if self._loads:
            self._loads.pop(first, None)
        return [Entry(one.term, one.index, Kind(one.kind), one.payload) for one in found]

    def _skip_segment(self, damage: CorruptLog) -> None:
        """Take a damaged segment out of the Raft log. A follower then needs a snapshot, which any peer can provide.

        Raises:
            OSError: EBADMSG if the segment is not sealed, so that no snapshot has its entries.
        """
        segment = next(one for one in self.replica.segments if one.path == damage.path)
        if segment.state != "SEALED":
            raise OSError(errno.EBADMSG, str(damage)) from damage
        self._readable_from = segment.numbering.last_index + 1
        self.replica.mark_damaged(damage)

    def _load(self, cold: ColdRead, first: int) -> None:
        def loaded() -> None:
            self._loading.discard(first)
            if self.group is not None:
                self.group.entries_loaded()

        self._loading.add(first)
        self._loads[first] = self._loads.get(first, 0) + 1
        cold.load(loaded)

    def write(self, truncate_from: int | None, entries: Sequence[Entry]) -> None:
        self.replica.write(truncate_from, entries)

    def await_write(self, callback: Done) -> bool:
        if not self.replica.writer.is_behind:
            return False
        self.replica.writer.when_caught_up([callback])
        return True

    def finish_writes(self) -> None:
        self.replica.writer.finish_writes()

    def when_all_durable(self, callback: Done) -> None:
        self.replica.writer.when_all_durable(callback)

    # The machine.

    def committed_to(self, index: int) -> None:
        self.replica.commit_to(index)

    def led_by(self, leader: int | None, term: int) -> None:
        self._reported_term = term
        self._loads.clear()
        if self.group is not None and isinstance(self.group.failure, OSError):
            self.replica.fail(self.group.failure)
        if leader == self._node:
            assert self.group is not None
            self.replica.begin_leading(term, _Leader(self.group, term))
        else:
            self.replica.follow(term)
        self._on_leader()

    @property
    def leads(self) -> bool:
        return self.replica.leads

    @property
    def has_committed_in_term(self) -> bool:
        return self.replica.has_committed_in_term

    @property
    def is_held(self) -> bool:
        """Whether writes are held back for a leadership transfer."""
        return self.replica.is_held

    def restore(self, request: SnapshotRequest, done: Done) -> None:
        if self._restore is None:
            raise AssertionError("this range has no snapshot installer")
        self._restore(request, done)

    def replaced(self, replica: RangeReplica) -> None:
        """Switch to the replica that a snapshot installation has opened. The old one is closed already."""
        self.replica, self._readable_from = replica, 0
        replica.follow(self._reported_term)


class _Leader:
    """The `storage.log.replicated.replica.Leader` of one term."""

    def __init__(self, group: Group, term: int) -> None:
        self._group = group
        self._raft = group.raft
        self._term = term
        self.append_alone = group.append_alone
        self.commit_alone = group.commit_alone

    @property
    def is_alone(self) -> bool:
        return self._raft.is_alone

    def propose(self, payloads: Sequence[bytes], linger_ms: float) -> bool:
        if self._raft.term != self._term:
            return False  # Raft has moved on, and `led_by` has not reported that yet.
        try:
            self._group.propose_written(payloads, linger_ms)
        except (NotLeader, NotNow, GroupFailed):
            return False
        return True

    def barrier(self, done: Done) -> None:
        self._group.barrier(done, self._term)

    def flush_now(self) -> None:
        if not self._raft.is_alone:
            self._group.flush_now()
