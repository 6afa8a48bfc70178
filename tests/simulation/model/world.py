"""A state of the model: a real node on a `HeldDisk`, scripted clients, and everything observed so far.

The state changes only through actions: a client request, the completion or failure of a flush, a timer or a crash.
The same sequence of actions always produces the same state.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from broker.app.node import Node, StartReport

from broker.config.broker_config import BrokerConfig
from tests.simulation.model.held_disk import HeldDisk
from tests.support.sim.loop import SimScheduler
from tests.support.sim.node import InlineCompaction, SimClient, SimNode
from txn.participant.partition import Partition
from wire.errors import ErrorCode
from wire.records.batch import parse_header
from wire.records.encoding import iterate_records

Action = tuple[str, ...]
Keep = str | Callable[[str], str] | None

CRASHES: dict[str, tuple[Keep, bool]] = {
    "kill": (None, True),
    "lose all": ("none", False),
    "keep all": ("all", False),
    "keep metadata": (lambda path: "all" if path.startswith("metadata") else "none", False),
    "keep data": (lambda path: "none" if path.startswith("metadata") else "all", False),
}
"""For each kind of crash: which unflushed bytes survive, and whether the kernel keeps running."""


@dataclass(slots=True)
class Txn:
    """The oracle's view of a transaction: its writes, the requested outcome and the acknowledged outcome."""

    name: str
    values: dict[int, list[bytes]] = field(default_factory=dict)
    """The values sent, by partition."""
    commit_asked: bool = False
    committed: bool = False
    """The commit was acknowledged."""
    aborted: bool = False


class Broken(AssertionError):
    """An invariant is violated. The message starts with its label."""


class World(SimNode):
    """A node under the model checker's control. `allowed` bounds the crashes, failed flushes and timers."""

    def __init__(self, allowed: dict[str, int], crashes: Sequence[str]) -> None:
        self.scheduler = SimScheduler()
        self.disk: HeldDisk = HeldDisk(self.scheduler)
        self.config = BrokerConfig(flush_linger_ms=20, segment_bytes=1 << 16)
        self._random = random.Random(1)
        self._seed = 0
        self.boot_id = "boot-0"
        self.node: Node
        self.report: StartReport
        self.left = dict(allowed)
        self.crashes = crashes
        self.txns: dict[str, Txn] = {}
        self.scripts: list[Script] = []
        self.seen: dict[tuple[int, bool], list[tuple[int, bytes]]] = {}
        self.ends: dict[int, int] = {}
        self.start()

    def start(self) -> None:
        self.disk.holding = False
        ready: list[Exception | None] = []
        self.node = Node(
            self.disk,
            self.scheduler,
            self.config,
            boot_id=self.boot_id,
            new_uuid=self._new_uuid,
            advertised=("sim", 9092),
            compaction_worker=InlineCompaction(self.disk, self.scheduler),
        )
        self.report = self.node.start(ready.append)
        self.scheduler.run_ready()
        assert ready == [None], ready

    # -- actions

    def actions(self) -> list[Action]:
        found: list[Action] = [
            ("go", str(number)) for number, script in enumerate(self.scripts) if script.may_go
        ]
        held = sorted(self.disk.held)
        found += [("flush", *key) for key in held]
        if self.left.get("fail", 0):
            found += [("fail", *key) for key in held if key[0] == "flush"]
        if self.left.get("crash", 0):
            found += [("crash", name) for name in self.crashes]
        if self.left.get("tick", 0):
            found.append(("tick",))
        return found

    def act(self, action: Action) -> None:
        what, *rest = action
        if what == "go":
            self.scripts[int(rest[0])].go()
        elif what == "flush":
            self.disk.complete((rest[0], rest[1]))
        elif what == "fail":
            self.left["fail"] -= 1
            self.disk.complete((rest[0], rest[1]), OSError(errno.EIO, "Input/output error"))
        elif what == "tick":
            self.left["tick"] -= 1
            due = self.scheduler._next_due()
            assert due is not None
            self.scheduler.advance(due - self.scheduler._now_ms)
        else:
            self.left["crash"] -= 1
            self.crash(rest[0])
        self.scheduler.run_ready()
        for script in self.scripts:
            script.listen()

    def crash(self, how: str) -> None:
        keep, same_boot = CRASHES[how]
        now_ms = self.scheduler.now_ms()
        self.scheduler = SimScheduler(start_ms=now_ms + 10)
        self.disk = self.disk.after(self.scheduler, keep)
        if not same_boot:
            self._seed += 1
            self.boot_id = f"boot-{self._seed}"
        self.start()
        self.disk.holding = True
        for script in self.scripts:
            script.reconnect()

    # -- observation

    def partitions(self) -> list[Partition]:
        topic = self.node.topics.get("t")
        assert topic is not None
        return topic.partitions

    def read(self, partition: Partition, *, committed: bool) -> list[tuple[int, bytes]]:
        """Return all (offset, value) pairs that are visible at this isolation level."""
        found: list[tuple[int, bytes]] = []
        position = partition.log_start_offset
        end = partition.readable_end(read_committed=committed)
        while position < end:
            piece = partition.fetch(position, read_committed=committed, max_bytes=1 << 20, at_least_one=True)
            assert piece.records, f"a reader is stuck at {position} below {end}"
            for data in piece.records:
                header = parse_header(data)
                if not header.is_control:
                    found += [
                        (one.offset, one.value or b"")
                        for one in iterate_records(data)
                        if one.offset >= position
                    ]
                position = max(position, header.last_offset + 1)
        return found

    # -- invariants

    def check(self) -> None:
        """Raise Broken if an invariant is violated. The labels are those of docs/design.md."""
        visible: dict[int, list[bytes]] = {}
        for partition in self.partitions():
            index = partition.index
            if partition.last_stable_offset > partition.high_watermark:
                raise Broken(f"D4: {partition}: the last stable offset is above the high watermark")
            for committed in (True, False):
                now = self.read(partition, committed=committed)
                before = self.seen.get((index, committed), [])
                if now[: len(before)] != before:
                    # Records that a reader has seen must survive every crash.
                    raise Broken(f"D3, T4: {partition}, committed {committed}: {before} became {now}")
                self.seen[index, committed] = now
                if committed:
                    visible[index] = [value for _, value in now]
            if self.ends.get(index, 0) > partition.high_watermark:
                raise Broken(f"D3: {partition}: the high watermark went back")
            self.ends[index] = partition.high_watermark
        for txn in self.txns.values():
            self._check_txn(txn, visible)

    def _check_txn(self, txn: Txn, visible: dict[int, list[bytes]]) -> None:
        wanted = {value for values in txn.values.values() for value in values}
        shown = {value for values in visible.values() for value in values if value in wanted}
        if shown and not txn.commit_asked:
            raise Broken(f"T1: {txn.name} is visible, but its commit was never requested")
        if shown and txn.aborted:
            raise Broken(f"T2: {txn.name} is visible, but was reported as aborted")
        below = {
            value
            for partition, values in txn.values.items()
            for value in values
            if self._is_below_stable(partition, value)
        }
        if txn.committed and shown != below:
            raise Broken(f"T2: {txn.name} was acknowledged, but {below - shown} is not visible")
        if txn.committed and any(
            value not in self._all_values(p) for p, vs in txn.values.items() for value in vs
        ):
            raise Broken(f"T1: {txn.name} was acknowledged, but some of its data is lost")
        if shown and shown != below:
            raise Broken(f"T1: {txn.name} is partly visible: {shown} of {below}")
        for partition, values in txn.values.items():
            order = [value for value in visible[partition] if value in values]
            if order != [value for value in values if value in order]:
                raise Broken(f"S2: {txn.name} in partition {partition}: {order}")

    def _all_values(self, index: int) -> list[bytes]:
        return [value for _, value in self.read(self.partitions()[index], committed=False)]

    def _is_below_stable(self, index: int, value: bytes) -> bool:
        partition = self.partitions()[index]
        stable = partition.last_stable_offset
        return any(offset < stable and one == value for offset, one in self.read(partition, committed=False))

    def finish(self) -> None:
        """Run to quiescence, then crash and restart. No transaction may hang, and no visible record may change."""
        self.disk.release()
        self.scheduler.run_ready()
        for script in self.scripts:
            script.listen()
        self.check()
        # Let transactions time out and be resolved.
        self.scheduler.advance(120_000)
        self.check()
        failed = any(log.failure for topic in self.node.topics for log in topic.ranges)
        for partition in self.partitions():
            if (
                partition.last_stable_offset != partition.high_watermark
                and not failed
                and not self.node.store.failure
            ):
                raise Broken(f"T9: {partition}: an open transaction blocks consumers forever")
        for how in ("lose all", "kill"):
            self.crash(how)
            self.disk.release()
            self.scheduler.advance(120_000)
            self.check()
            for partition in self.partitions():
                if partition.last_stable_offset != partition.high_watermark:
                    raise Broken(f"T3: {partition}: a transaction is undecided after recovery")


Step = Callable[[World, SimClient], int]
"""Sends a request and returns its correlation id."""
Heard = Callable[[World, Any], None]


class Script:
    """A client that sends one request at a time. A crash replaces its remaining steps with `after_crash`."""

    def __init__(
        self,
        world: World,
        steps: Sequence[tuple[Step, Heard]],
        after_crash: Sequence[tuple[Step, Heard]] = (),
    ) -> None:
        self.world = world
        self.steps = list(steps)
        self.after_crash = list(after_crash)
        self.client = world.client()
        self.position = 0
        self.waiting = 0
        self.heard: list[str] = []

    @property
    def may_go(self) -> bool:
        return not self.waiting and self.position < len(self.steps) and not self.client.closed

    def go(self) -> None:
        self.waiting = self.steps[self.position][0](self.world, self.client)

    def listen(self) -> None:
        if self.waiting and self.waiting in self.client.answers:
            answer = self.client.answers[self.waiting]
            self.waiting = 0
            self.position += 1
            step, heard = self.steps[self.position - 1]
            code = getattr(answer, "error_code", ErrorCode.none)
            self.heard.append(code.name)
            if code is ErrorCode.coordinator_not_available and self.heard.count(code.name) == 1:
                # Real clients retry this error.
                self.steps.insert(self.position, (step, heard))
            heard(self.world, answer)

    def reconnect(self) -> None:
        if self.position < len(self.steps) or self.waiting:
            self.steps = self.steps[: self.position] + self.after_crash
            self.after_crash = []
        self.waiting = 0
        self.client = self.world.client()
