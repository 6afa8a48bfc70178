"""Keeps the leader epochs that clients see in Metadata from going back.

A range elects its leader without the controller, and nodes without a replica keep the new epoch only in memory. So a
node asks the controller to commit an epoch to the metadata log before it reports that epoch to a client. A restarted
node catches up with that log before it answers. See docs/raft.md, "Leader epochs".
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from broker.metadata.leaders import Leaders
from broker.peers.ranges import RecordEpochsRequest
from raftish.host.group import Group
from raftish.net.rpc import Retry, RpcEndpoint, RpcFailed
from raftish.tasks import TaskScope
from txn import keys
from txn.store import Delete, MetaStore, Op, Put

log = logging.getLogger("sealog")

FIRST_EPOCH: Final = 1
"""No leader has a lower epoch, so this one needs no record."""
_RETRY: Final = Retry(first_ms=50, max_ms=200, max_attempts=16)

Done = Callable[[Exception | None], None]


class Members(Protocol):
    has_peers: bool
    group: Group | None

    def controller_id(self) -> int | None: ...


class LeaderEpochs:
    """Asks the controller to commit leader epochs, in batches, with at most one `RecordEpochsRequest` in flight."""

    def __init__(self, rpc: RpcEndpoint, members: Members, metadata: MetaStore, leaders: Leaders) -> None:
        self._rpc = rpc
        self._members = members
        self._metadata = metadata
        self.leaders = leaders
        self._tasks = TaskScope()
        self._unrecorded: dict[int, int] = {}
        self._waiting: list[Done] = []
        self._is_requesting = False
        self._blocked_term: int | None = None
        """The term of a controller that stayed reachable but did not commit the last request."""

    def highest(self, group: int) -> int:
        """Return the range's highest leader epoch that this node knows of, or 0."""
        record = self._metadata.get(keys.leader_epochs(group))
        return max(
            self.leaders.last_term(group), record.value.get(str(group), 0) if record is not None else 0
        )

    def _is_committed(self, group: int, epoch: int) -> bool:
        record = self._metadata.get(keys.leader_epochs(group))
        # The controller's store also shows the writes that are not committed yet.
        if record is None or record.version > self._metadata.durable_lsn:
            return False
        return bool(epoch <= record.value.get(str(group), 0))

    def when_recorded(self, epochs: Mapping[int, int], done: Done) -> None:
        """Call `done(None)` once `epochs` (by Raft group) are committed, or immediately if they already are.

        `done` gets `RpcFailed` if this node loses contact with the controller. If the controller is reachable but
        cannot commit, `done` gets None after about three seconds, so that consumers still find their leaders.
        """
        must_wait = False
        for group, epoch in epochs.items():
            if epoch <= FIRST_EPOCH or self._is_committed(group, epoch):
                continue
            if self._metadata.get(keys.replicated_range(group)) is not None:
                self.leaders.note_term(group, epoch)
            if self._members.has_peers:  # A single broker has every epoch in its hard states.
                self._add(group, epoch)
                must_wait = not self._has_controller_of(self._blocked_term)
        if must_wait:
            self._waiting.append(done)
        if self._unrecorded and not self._is_requesting:
            self._is_requesting = True
            self._tasks.spawn(self._record())
        if not must_wait:
            done(None)

    def _add(self, group: int, epoch: int) -> None:
        self._unrecorded[group] = max(epoch, self._unrecorded.get(group, 0))

    async def _record(self) -> None:
        while self._unrecorded:
            epochs, self._unrecorded = self._unrecorded, {}
            waiting, self._waiting = self._waiting, []
            term, error = self._controller_term(), None
            try:
                await self._rpc.call(self._members.controller_id, RecordEpochsRequest(epochs), _RETRY)
                self._blocked_term = None
            except RpcFailed as failure:
                # The next round repeats them, so that this node notices when the controller commits again.
                for group, epoch in epochs.items():
                    self._add(group, epoch)
                if not self._has_controller_of(term):
                    error = failure
                elif self._blocked_term != term:
                    log.warning("reporting leader epochs that the controller has not recorded: %s", failure)
                    self._blocked_term = term
                    waiting, self._waiting = waiting + self._waiting, []
            for done in waiting:
                done(error)
        self._is_requesting = False

    def _controller_term(self) -> int | None:
        group = self._members.group
        return group.raft.term if group is not None and group.leader is not None else None

    def _has_controller_of(self, term: int | None) -> bool:
        return term is not None and term == self._controller_term()


def raise_epochs(store: MetaStore, epochs: Mapping[int, int]) -> list[Op]:
    """Return the operations that raise the recorded epochs to `epochs`, and that drop those of deleted ranges."""
    blocks: dict[str, dict[str, int]] = {}
    for group, epoch in epochs.items():
        blocks.setdefault(keys.leader_epochs(group), {})[str(group)] = epoch
    if any(store.get(key) is None for key in blocks):
        # Visiting all records whenever one is added bounds their number, and keeps the other writes small.
        blocks = {key: {} for key, _ in store.scan(keys.LEADER_EPOCHS)} | blocks
    operations: list[Op] = []
    for key, raised in blocks.items():
        old = record.value if (record := store.get(key)) is not None else {}
        new = {
            name: max(epoch, old.get(name, 0))
            for name, epoch in (old | raised).items()
            if store.get(keys.replicated_range(int(name))) is not None
        }
        if new != old:
            operations.append(Put(key, new) if new else Delete(key))
    return operations
