"""Creates this node's replicas of the child ranges of a split or merge.

A child is built from the local replicas of its parents once their logs have ended and are durable. If a parent is
not on this node or is damaged, the inherited segments are copied from another replica of the child instead.

The child joins its Raft group only when it holds everything that its parents held. Otherwise it could vote for a
log that lacks acknowledged records.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from broker.metadata.records import RangeRecord, directory, first_segment
from broker.peers.transfer import FetchFailed
from broker.replicas.hosted import HostedReplica
from broker.replicas.raft.refill import Refills
from raftish.tasks import Signal, TaskScope, completion
from storage.io.clock import Scheduler
from storage.io.disk import Disk, load_ends
from storage.log.replicated.ancestry import Ancestry, Parent
from storage.log.replicated.replica_child import NewRange, complete_child, make_child
from storage.log.replicated.staging import AncestorStaging
from storage.segment.format import SEGMENT_SUFFIX
from storage.segment.layout import LogConfig

log = logging.getLogger("sealog")

RETRY_MS: Final = 500

Origin = TypeVar("Origin")


class ChildBootstrap:
    """Runs one task per child replica.

    Args:
        hosted_of: Returns this node's replica of a Raft group, if it has one.
        created: Called when a child's directory is complete, or with the disk error that prevented it.
    """

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        hosted_of: Callable[[int], HostedReplica | None],
        log_config: Callable[[RangeRecord], LogConfig],
        created: Callable[[HostedReplica, OSError | None], None],
        refills: Refills,
    ) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._hosted_of = hosted_of
        self._log_config = log_config
        self._created = created
        self._refills = refills
        self._tasks: dict[HostedReplica, TaskScope] = {}
        self._writing: set[HostedReplica] = set()
        """Children whose directory is being completed. That step cannot be cancelled."""
        self._parents_changed = Signal()
        self._is_check_due = False

    def begin(self, child: HostedReplica, *, from_peer: bool = False) -> None:
        """Start creating the child. With `from_peer`, the local replicas of its parents are not used."""
        scope = self._tasks[child] = TaskScope()
        scope.spawn(self._run(child, from_peer))
        self.check_soon()

    def is_waiting(self, child: HostedReplica) -> bool:
        """Return whether `child` is being bootstrapped and can still be cancelled with `forget`."""
        return child in self._tasks and child not in self._writing

    def forget(self, child: HostedReplica) -> None:
        self._writing.discard(child)
        scope = self._tasks.pop(child, None)
        if scope is not None:
            scope.close()

    def close(self) -> None:
        for child in list(self._tasks):
            self.forget(child)

    def check_soon(self) -> None:
        """Wake the waiting children, because the log of a parent may have ended."""
        if self._tasks and not self._is_check_due:
            self._is_check_due = True
            self._scheduler.call_soon(self._check)

    def _check(self) -> None:
        self._is_check_due = False
        self._parents_changed.notify()

    async def _run(self, child: HostedReplica, from_peer: bool) -> None:
        error = None
        try:
            await self._create(child, from_peer)
        except OSError as failure:
            error = failure
        del self._tasks[child]
        self._writing.discard(child)
        self._created(child, error)

    async def _create(self, child: HostedReplica, from_peer: bool) -> None:
        while True:
            await self._parents_changed.wait()
            if not from_peer and all(map(self._is_local, child.record.parents)):
                parents = self._ended_parents(child.record)
                if parents is not None:
                    await self._write(child, make_child, parents)
                    return
            else:
                ancestry = await self._refills.in_turn(partial(self._fetch_ancestors, child))
                if ancestry is not None:
                    await self._write(child, complete_child, ancestry)
                    return
                self._scheduler.call_later(RETRY_MS, self.check_soon)

    def _is_local(self, group: int) -> bool:
        """Return whether this node has a working replica of a parent, or is opening one."""
        parent = self._hosted_of(group)
        if parent is None:
            return False
        return parent.replica.state == "OPEN" if parent.replica is not None else parent.is_coming_up

    def _ended_parents(self, record: RangeRecord) -> list[Parent] | None:
        """Return the parents, or None unless all of them are open on this node and have ended."""
        found: list[Parent] = []
        for group in record.parents:
            hosted = self._hosted_of(group)
            replica = hosted.replica if hosted is not None else None
            parent = replica.chain.as_parent() if replica is not None and replica.state == "OPEN" else None
            if parent is None:
                return None
            found.append(parent)
        return found

    async def _fetch_ancestors(self, child: HostedReplica) -> Ancestry | None:
        """Copy the inherited segments from another replica of the child. Return None if that failed."""
        staging = AncestorStaging(self._disk, directory(child.number), child.record.id)
        try:
            await self._refills.copy(child.number, staging, child.record.replicas)
        except FetchFailed as error:
            log.info("cannot create the replica of range group %d yet: %s", child.number, error)
            return None
        return staging.ancestry

    async def _write(
        self,
        child: HostedReplica,
        write: Callable[[Disk, NewRange, Origin, LogConfig, Callable[[OSError | None], None]], None],
        origin: Origin,
    ) -> None:
        self._writing.add(child)
        identity, config = new_range(child.number, child.record), self._log_config(child.record)
        await completion(partial(write, self._disk, identity, origin, config))
        # Opening the child reads the header and the footer of every inherited segment.
        for name in self._disk.list(identity.directory):
            if name.endswith(SEGMENT_SUFFIX):
                await completion(partial(load_ends, self._disk, f"{identity.directory}/{name}"))


def new_range(group: int, record: RangeRecord) -> NewRange:
    return NewRange(
        directory(group),
        record.id,
        *record.log_span,
        first_segment(group),
        record.created_ms,
        record.members,
    )
