"""The shared state of a run: machines, network, virtual time and the history of client events."""

from __future__ import annotations

import hashlib
import logging
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

from tests.simulation.engine.cluster_machine import ClusterMachine
from tests.simulation.engine.machine import Machine
from tests.simulation.engine.network import Network
from tests.simulation.engine.plan import Plan
from tests.simulation.history import Event, ShardHadLoss, StoppedWaiting
from tests.support.fault_points import fault_point
from tests.support.sim.loop import Process, SimScheduler
from tests.support.sim.world import SimWorld
from txn.transaction import Transaction


class Trace:
    """A hash of all client traffic and its timing. Equal digests identify identical runs."""

    def __init__(self, loop: SimScheduler) -> None:
        self._loop = loop
        self._hash = hashlib.blake2b(digest_size=8)
        self.log: list[tuple[float, str]] | None = None
        """A readable event log, kept only if this is set to a list."""

    def network(self, direction: str, data: bytes | None) -> None:
        self._hash.update(
            b"%s %.3f %d " % (direction.encode(), self._loop.time_ms, -1 if data is None else len(data))
        )
        if data is not None:
            self._hash.update(data)

    def say(self, what: str) -> None:
        self._hash.update(what.encode())
        if self.log is not None:
            self.log.append((self._loop.time_ms, what))

    def digest(self) -> str:
        return self._hash.hexdigest()


class World(SimWorld):
    """One run. `events` is the history. `faults_found` lists internal broker errors and liveness failures."""

    has_connections = True

    def __init__(self, plan: Plan) -> None:
        super().__init__(f"{plan.seed}/network", SimScheduler(start_ms=0, seed=f"{plan.seed}/loop"))
        self.plan = plan
        self.loop = self.scheduler
        self.trace = Trace(self.loop)
        self.stats: Counter[str] = Counter()
        self.events: list[Event] = []
        self.faults_found: list[str] = []
        self.ending = False
        self.damaged = False
        """Bits were flipped on purpose, so the broker may refuse to start."""
        self.driver = Process(self.loop, "driver")
        self.network = Network(self.driver, self.rng, plan.latency_ms, self.trace.network)
        self._loss_terms: Counter[int] = Counter()
        self.machines = [self._machine(number) for number in range(plan.nodes)]
        for machine in self.cluster_nodes():
            machine.in_service = machine.number < plan.founders
            machine.short_timeouts = plan.short_timeouts
            machine.configured_peers = range(plan.founders)
        self.damaged_batches: dict[str, float] = {}
        """By topic: until when an active segment had flipped bits. There only the consumer checks a batch's CRC."""
        self.partitions: dict[str, int] = {}
        """The partition count of each topic that the final reads cover."""
        self.groups: dict[str, dict[tuple[str, int], None]] = {}
        """The partitions whose committed offsets are checked at the end, by consumer group."""
        self.leader_epochs: dict[Hashable, dict[int, float]] = {}
        """By (topic id, partition): when a client first got each leader epoch from Metadata."""

    @property
    def is_cluster(self) -> bool:
        return self.plan.nodes > 1

    def link_delay_ms(self) -> float:
        return self.network.delay()

    def settled_ranges(self, topic: str) -> set[int] | None:
        """Return the Raft groups of a single broker's topic, or None during a split or merge and its elections."""
        machine = self.machines[0]
        if self.is_cluster or not machine.serving:
            return None
        member = machine.member
        ranges = {group: one for group, one in member.topics.ranges.items() if one.topic == topic}
        is_changing = any(
            one.becomes or (one.parents and not member.view.group_has_committed_in_term(group))
            for group, one in ranges.items()
        )
        return None if is_changing else set(ranges)

    @property
    def had_disk_error(self) -> bool:
        return bool(self.stats["fault: io_error"] or self.stats["fault: disk_full"])

    def may_lack_stable_offset(self, topic: str, ranges_before: set[int] | None) -> bool:
        """A single broker reports -1 only after a disk error, or if a slow flush, split or merge overlaps the fetch.

        Args:
            ranges_before: The result of `settled_ranges` when the fetch was sent.
        """
        if self.is_cluster or self.had_disk_error or self.loop.time_ms < self.machine.slow_until_ms:
            return True
        if not any(one.kind == "layout" and topic in one.options["topics"] for one in self.plan.actors):
            return False
        return ranges_before is None or ranges_before != self.settled_ranges(topic)

    def cluster_nodes(self) -> list[ClusterMachine]:
        """Return the machines of a cluster that are in service, whether or not they are up."""
        return [one for one in self.machines if isinstance(one, ClusterMachine) and one.in_service]

    def _machine(self, number: int) -> Machine:
        make = partial(ClusterMachine, self._shard_loaded) if self.is_cluster else Machine
        return make(
            self,
            number,
            f"{self.plan.seed}/machine-{number}",
            self.plan.settings,
            flush_ms=self.plan.flush_ms,
            on_fault=self._fault_inside,
            count=self.count,
        )

    def _shard_loaded(self, shard: int, loss_term: int) -> None:
        if loss_term > self._loss_terms[shard]:
            self._loss_terms[shard] = loss_term
            self.note(ShardHadLoss())

    @contextmanager
    def observing_overdue_aborts(self) -> Iterator[None]:
        """Add a `StoppedWaiting` event to the history when a coordinator does so after the transaction's deadline."""
        point = fault_point("commit-protocol.stop-waiting")
        stop_waiting = point.function

        def observed(protocol: Any, transaction: Transaction) -> None:
            if transaction.deadline_ms <= protocol._scheduler.now_ms():
                self.note(StoppedWaiting(transaction.key[0]))
                self.count("aborts that ended without a participant")
            stop_waiting(protocol, transaction)

        with patch.object(*point, observed):
            yield

    def _fault_inside(self, what: str) -> None:
        self.faults_found.append(f"{what}: {LAST_ERROR.text}")

    def count(self, what: str, by: int = 1) -> None:
        self.stats[what] += by

    def note(self, event: Event) -> None:
        self.events.append(event)
        if self.trace.log is not None:
            self.trace.say(str(event))

    @property
    def machine(self) -> Machine:
        """The machine of a single broker."""
        return self.machines[0]

    def run_until(self, condition: Callable[[], bool], *, max_ms: float, what: str) -> bool:
        """Run until the condition holds. After `max_ms`, record a liveness failure and return False."""
        end_ms = self.loop.time_ms + max_ms
        self.driver.call_later(max_ms, lambda: None)
        loop = self.loop
        loop.run(lambda: condition() or loop.time_ms >= end_ms, max_steps=3_000_000)
        if not condition():
            self.faults_found.append(f"after {max_ms:.0f} ms of virtual time: {what}")
            return False
        return True

    def advance(self, ms: float) -> None:
        end_ms = self.loop.time_ms + ms
        self.driver.call_later(ms, lambda: None)
        self.loop.run(lambda: self.loop.time_ms >= end_ms, max_steps=3_000_000)


class _LastError(logging.Handler):
    """Keeps the broker's last logged error, so that a failure report can include it."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.text = ""

    def emit(self, record: logging.LogRecord) -> None:
        self.text = logging.Formatter("%(message)s").format(record)


LAST_ERROR = _LastError()


@contextmanager
def quiet_logging() -> Iterator[None]:
    """Silence the broker's warnings, which are expected, and keep its last error for the report."""
    log = logging.getLogger("sealog")
    LAST_ERROR.text = ""
    level, propagate = log.level, log.propagate
    log.propagate = False
    log.setLevel(logging.ERROR)
    log.addHandler(LAST_ERROR)
    try:
        yield
    finally:
        # Later tests in this process read the broker's log.
        log.removeHandler(LAST_ERROR)
        log.setLevel(level)
        log.propagate = propagate
