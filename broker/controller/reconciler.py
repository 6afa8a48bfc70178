"""Applies `next_step` to the unfinished ranges, on the controller. See docs/raft.md, "The reconciler"."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from broker.controller.nodes import NodeController
from broker.metadata import moves, succession
from broker.metadata.next_step import ClusterState, Stall, Step, describe_goal, find_stall, next_step
from broker.metadata.records import RangeRecord, put_range, stored_range
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from raftish.tasks import Future, Signal
from storage.io.clock import Paced
from txn import keys
from txn.store import Delete, MetaStore, MetaStoreError, Op
from wire.admin.cluster import LayoutChange

log = logging.getLogger("sealog")

RANGES_PER_PASS: Final = 200
PASS_INTERVAL_MS: Final = 10
RETRY_MS: Final = 200
"""No event reports that the store accepts writes again, or that a request has reached its deadline."""
MAX_REQUESTED_COPIES: Final = 4
"""For merges and reassignments. Placement has its own `Policy.max_copies`, so that neither waits for the other."""


class Reconciler:
    """Runs for one controller term. It remembers only which ranges to look at.

    Args:
        new_group: Allocates the id of a new Raft group.
    """

    def __init__(
        self,
        store: MetaStore,
        scheduler: TermTasks,
        topics: RangeTopics,
        view: RangesView,
        nodes: NodeController,
        new_group: Callable[[], int],
    ) -> None:
        self._store = store
        self._scheduler = scheduler
        self._topics = topics
        self._view = view
        self._nodes = nodes
        self._new_group = new_group
        self._due: dict[int, None] = {}
        """The ranges that the next passes visit, in order."""
        self._active: set[int] = set()
        """The ranges with a step in progress, which every `wake` visits."""
        self._copying = {group for group in topics.unfinished if _is_copying(topics.ranges[group])}
        self._passed = Signal()
        self._passes = Paced(scheduler, PASS_INTERVAL_MS, self._pass)
        self._retries = Paced(scheduler, RETRY_MS, self.wake)
        self.visit(topics.unfinished)

    def wake(self) -> None:
        """A record, a leader's report or a node's liveness may have changed."""
        self.visit(self._active)

    def visit(self, groups: Iterable[int]) -> None:
        """Take the next step of these ranges soon."""
        self._due |= dict.fromkeys(sorted(groups))
        self._passes.wake()

    def next_pass(self) -> Future[None]:
        """Return a future that completes in the next pass in which the store accepts writes."""
        self._retries.wake()
        return self._passed.wait()

    def _state(self) -> ClusterState:
        nodes = {node.id: node for node in self._nodes.views()}
        return ClusterState(
            self._topics.ranges,
            self._topics.changing,
            nodes,
            self._view.leader_status,
            self._scheduler.now_ms(),
        )

    # fault point: reconciler.pass
    def _pass(self) -> None:
        if not self._store.takes():
            self._retries.wake()
            return
        self._passed.notify()
        if not self._due:
            return
        state = self._state()
        try:
            for group in list(islice(self._due, RANGES_PER_PASS)):
                self._advance(group, state)
                del self._due[group]
        except MetaStoreError as error:
            log.info("cannot change the ranges now: %s", error)
            self._retries.wake()
        else:
            if self._due:
                self._passes.wake()

    def _advance(self, group: int, state: ClusterState) -> None:
        record = state.ranges.get(group)
        if group in self._active:
            if not self._is_committed(group):
                return
            if record is None or not _is_copying(record):
                self._copying.discard(group)
        step = self._next_step(group, state) if record is not None else None
        if (
            record is not None
            and step is not None
            and (step.records or record.target or record.becomes or record.merge)
        ):
            self._active.add(group)
            self.apply(step)
        else:
            self._active.discard(group)

    def _next_step(self, group: int, state: ClusterState) -> Step | None:
        record = state.ranges[group]
        may_begin_copy = _is_requested(record) and not record.target
        return next_step(group, state, self._busy_nodes(state) if may_begin_copy else ())

    def _busy_nodes(self, state: ClusterState) -> Collection[int]:
        """A stalled copy counts only against the node that stalls it, so that all other moves go on."""
        copies = [
            group for group in self._copying & state.ranges.keys() if _is_requested(state.ranges[group])
        ]
        stalls = _stalls(copies, state)
        if len(copies) - len(stalls) >= MAX_REQUESTED_COPIES:
            return state.nodes
        stalled = Counter(one.target for one in stalls.values())
        return [node for node in state.nodes if stalled[node] >= MAX_REQUESTED_COPIES]

    def stalls(self) -> dict[int, Stall]:
        """Return the copies that make no progress, by Raft group."""
        return _stalls(self._copying, self._state())

    def _is_committed(self, group: int) -> bool:
        return stored_range(self._store, group) == self._topics.ranges.get(group)

    def apply(self, step: Step) -> bool:
        """Write a step that follows from the committed records, unless one of them is being changed.

        Returns:
            Whether the step was written.

        Raises:
            MetaStoreError: The write failed.
        """
        if not step.records or not all(map(self._is_committed, step.records)):
            return False
        records = step.records
        if children := [(self._new_group(), first, last) for first, last in step.children]:
            records = {group: succession.requested(one, children) for group, one in records.items() if one}
        log.info("%s: %s", self._topics.ranges[next(iter(records))].name, step.text)
        self._store.apply(self.operations(records))
        return True

    def operations(self, records: Mapping[int, RangeRecord | None]) -> list[Op]:
        """Return the write of these records, and follow the ranges until it is committed. None deletes a record."""
        self._active.update(records)
        self._copying.update(group for group, one in records.items() if one and _is_copying(one))
        return [
            put_range(group, one) if one else Delete(keys.replicated_range(group))
            for group, one in records.items()
        ]

    def on_dropped(self, group: int, node: int) -> None:
        """Record that `node` has deleted its replica of the range. The node repeats its report until then."""
        record = stored_range(self._store, group)
        if record is not None and (changed := moves.dropped(record, node)) is not None:
            try:
                self._store.apply(self.operations({group: changed}))
            except MetaStoreError as error:
                log.info("cannot record the deletion of a replica now: %s", error)

    def changes(self, groups: Iterable[int]) -> Iterator[LayoutChange]:
        """Describe the unfinished changes of these ranges, those in progress first."""
        state = self._state()
        for group in sorted(groups, key=lambda group: (group not in self._active, group)):
            record = state.ranges[group]
            if (record.desired or record.target or record.becomes) and (
                step := self._next_step(group, state)
            ):
                yield LayoutChange(record.name, describe_goal(record), step.text)


def _is_copying(record: RangeRecord) -> bool:
    return len(record.target) > len(record.replicas)


def _is_requested(record: RangeRecord) -> bool:
    return any(one.is_requested for one in record.desired)


def _stalls(groups: Iterable[int], state: ClusterState) -> dict[int, Stall]:
    begun = (group for group in groups if group in state.ranges and _is_copying(state.ranges[group]))
    return {group: stall for group in begun if (stall := find_stall(group, state))}
