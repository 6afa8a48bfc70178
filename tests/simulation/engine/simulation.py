"""Runs one plan and checks the resulting history."""

from __future__ import annotations

import gc
import random
from collections import Counter
from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import Any

from tests.simulation.actors.actor import Actor, create_topic
from tests.simulation.actors.admins import LayoutAdmin, TopicAdmin, Truncator
from tests.simulation.actors.bit_rot import BitRot
from tests.simulation.actors.consumer_group import NewMember
from tests.simulation.actors.group_sink import GroupSink
from tests.simulation.actors.groups import ExactlyOnce, GroupMember
from tests.simulation.actors.operators import Maintenance, MembershipAdmin
from tests.simulation.actors.producers import Idempotent, Plain
from tests.simulation.actors.progress import ProgressCheck, StrandedCommit
from tests.simulation.actors.queues import QueueWorker
from tests.simulation.actors.readers import OffsetLister, Reader
from tests.simulation.actors.snapshots import SnapshotTaker
from tests.simulation.actors.transactions import Writer
from tests.simulation.engine import sealed_files
from tests.simulation.engine.damage import compare, flip_bits
from tests.simulation.engine.faults import Nemesis
from tests.simulation.engine.final import Auditor
from tests.simulation.engine.knobs import turned
from tests.simulation.engine.ledger import Ledger
from tests.simulation.engine.plan import Plan
from tests.simulation.engine.watch import Watcher
from tests.simulation.engine.world import World, quiet_logging
from tests.simulation.history import Compacted, FinalEnds, FinalOffset, FinalRead, check

ACTORS: dict[str, type[Actor]] = {
    "plain": Plain,
    "idempotent": Idempotent,
    "reader": Reader,
    "offset lister": OffsetLister,
    "snapshots": SnapshotTaker,
    "writer": Writer,
    "ledger": Ledger,
    "loop": ExactlyOnce,
    "member": GroupMember,
    "new member": NewMember,
    "sink": GroupSink,
    "queue worker": QueueWorker,
    "layout": LayoutAdmin,
    "truncator": Truncator,
    "topics": TopicAdmin,
    "membership": MembershipAdmin,
    "maintenance": Maintenance,
    "bit rot": BitRot,
}
SETTLE_MS = 5_000
PROGRESS_MS = 30_000
"""How long the majority may take to serve a new client, and to let the others finish."""
CHANGING = ("keys", "cut")
"""Topics that compaction and retention change even without writes."""


@dataclass(slots=True)
class Result:
    seed: int
    violations: list[str]
    trace: str
    virtual_ms: float
    stats: Counter[str] = field(default_factory=Counter)
    log: list[tuple[float, str]] | None = None

    @property
    def failed(self) -> bool:
        return bool(self.violations)


class Setup(Actor):
    """Creates the topics before the faults begin."""

    done = False

    async def run(self) -> None:
        for name, (partitions, configs) in self.world.plan.topics.items():
            await create_topic(self, name, partitions, configs)
            if "compact" in configs.get("cleanup.policy", ""):
                self.note(Compacted(name))
            self.world.partitions[name] = partitions
        self.done = True


def simulate(plan: Plan, *, keep_log: bool = False) -> Result:
    """Run a plan and return its violations in the result. An exception means a bug in the simulator."""
    collecting = gc.isenabled()
    gc.disable()
    try:
        with quiet_logging(), turned(plan.knobs):
            return Run(plan, keep_log=keep_log).run()
    finally:
        # The run's reference cycles are all still in the youngest generation, so this frees them cheaply.
        gc.collect(0)
        if collecting:
            gc.enable()


class Run:
    """The phases of one run. A directed test may call `setup` and `makes_progress` by themselves."""

    def __init__(self, plan: Plan, *, keep_log: bool) -> None:
        self.plan = plan
        self.world = World(plan)
        if keep_log:
            self.world.trace.log = []
        self.nemesis = Nemesis(self.world)

    def run(self) -> Result:
        world = self.world
        violations: list[str] = []
        with world.observing_overdue_aborts():
            if self.setup() and self._play():
                violations = self._audit()
        return Result(
            self.plan.seed,
            world.faults_found + violations,
            world.trace.digest(),
            world.loop.time_ms,
            world.stats,
            world.trace.log,
        )

    def setup(self) -> bool:
        for machine in self.world.machines:
            self.nemesis.start(machine)
        setup = Setup(self.world, "setup", {})
        setup.process.spawn(setup.run())
        return self.world.run_until(lambda: setup.done, max_ms=10_000, what="the topics are not there")

    def _play(self) -> bool:
        world = self.world
        tasks = []
        stranded = None
        # A durable transaction would wait for its participant.
        if self.plan.minority and "durable_transaction_threshold_ms" not in self.plan.settings:
            stranded = StrandedCommit(world, "stranded", {})
            if not self._completes(stranded, stranded.open(), "a transaction cannot begin"):
                return False
        actors = [ACTORS[spec.kind](world, spec.name, spec.options) for spec in self.plan.actors]
        workers = [actor for actor in actors if isinstance(actor, QueueWorker)]
        if not all(self._completes(one, one.prepare(), "a queue cannot be set up") for one in workers):
            return False
        tasks += [(actor.name, actor.process.spawn(actor.run())) for actor in actors]
        self.nemesis.begin()
        end_ms = world.loop.time_ms + self.plan.duration_ms
        world.driver.call_later(self.plan.duration_ms, lambda: None)
        world.loop.run(lambda: world.ending or world.loop.time_ms >= end_ms, max_steps=3_000_000)
        refused = world.ending
        world.ending = True
        if refused:
            return False
        if self.plan.minority and not self.makes_progress():
            return False
        if stranded is not None:
            if not self._completes(
                stranded, stranded.run(), "a transaction blocks readers beyond its timeout"
            ):
                return False
            tasks.append((stranded.name, stranded.process.spawn(stranded.close())))
        self.nemesis.heal()
        running = [task for _, task in tasks]

        def all_are_done() -> bool:
            while running and running[-1].done:
                running.pop()
            return not running

        done = world.run_until(all_are_done, max_ms=120_000, what="clients that never came to an end")
        if not done:
            world.faults_found.append(str([name for name, task in tasks if not task.done]))
        return done and all(self._completes(one, one.finish(), "a queue cannot be read") for one in workers)

    def makes_progress(self) -> bool:
        """Heal only a majority of the nodes, and require that the cluster works, as TigerBeetle's simulator does."""
        world = self.world
        self.nemesis.heal(self.plan.minority)
        client = ProgressCheck(world, "progress", {"v2": self.plan.seed % 4 < 2})
        # Like Kafka, a leader refuses records that are an hour ahead of its clock (message.timestamp.after.max.ms).
        client.process.wall_offset_ms = min(machine.wall_offset_ms for machine in world.machines)
        what = f"no progress although only the nodes {self.plan.minority} are faulty"
        if not self._completes(client, client.run(), what):
            world.faults_found.append(f"the client waits for {client.waits_for}")
            return False
        world.count("liveness checks passed")
        return True

    def _completes(self, actor: Actor, work: Coroutine[Any, Any, None], failure: str) -> bool:
        task = actor.process.spawn(work)
        return self.world.run_until(lambda: task.done, max_ms=PROGRESS_MS, what=failure)

    def _audit(self) -> list[str]:
        """Wait for resolution, read and check everything, then cut the power and compare a second read."""
        world = self.world
        world.advance(SETTLE_MS)
        self._watch()
        first = self._read_all("auditor")
        if first is None:
            return []
        violations = [
            str(violation) for violation in check(world.events, markerless=True, replicated=world.is_cluster)
        ]
        if not world.is_cluster:
            count, wrong = sealed_files.check_sealed(world.machine, first, CHANGING)
            world.count("sealed segments read as files", count)
            violations += wrong
        for machine in world.machines:
            machine.die("power")
        second = self._read_all("auditor-2")
        for before, after in zip(first, second or (), strict=False):
            if before != after and getattr(before, "topic", None) not in CHANGING:
                violations.append(f"after a last power cut: {before} became {after}")
        if self.plan.damage and not violations and not world.faults_found:
            violations += self._damage(first)
        return violations

    def _watch(self) -> None:
        topics = [name for name in sorted(self.plan.topics) if name not in CHANGING]
        if topics:
            watcher = Watcher(self.world, "watcher", {"topic": topics[0]})
            watcher.process.spawn(watcher.run())
            self.world.run_until(
                lambda: watcher.done, max_ms=60_000, what="a watcher that never came to an end"
            )

    def _damage(self, before: list[Any]) -> list[str]:
        """Flip bits, possibly restart, and check that all data served without an error is unchanged."""
        world = self.world
        rng = random.Random(f"{self.plan.seed}/damage")
        world.count("fault: damage")
        where = flip_bits(world.machine, rng)
        world.trace.say(f"damage: {where}")
        world.damaged = True
        how = rng.choice(("", "kill", "power"))
        if how:
            world.machine.die(how)
        after = self._read_all("auditor-3", damaged=True)
        if world.machine.refusal is not None:
            world.count("corruption detected at startup")
        return [f"{where} ({how}): {what}" for what in compare(before, after or [], CHANGING)]

    def _read_all(self, name: str, *, damaged: bool = False) -> list[Any] | None:
        world = self.world
        begun = len(world.events)
        auditor = Auditor(world, name, {"damaged": damaged})
        auditor.process.spawn(auditor.run())
        if not world.run_until(
            lambda: auditor.done or world.machine.refusal is not None,
            max_ms=60_000,
            what="the end cannot be read",
        ):
            return None
        final = (FinalRead, FinalEnds, FinalOffset)
        return [event for event in world.events[begun:] if isinstance(event, final)]
