"""Injects machine, network, clock and disk faults. Each fault of the plan runs as one coroutine."""

from __future__ import annotations

import errno
import math
import random
import sys
from collections.abc import Collection

from tests.simulation.engine.cluster_machine import ClusterMachine
from tests.simulation.engine.machine import Machine, Refused
from tests.simulation.engine.network import is_delivery
from tests.simulation.engine.plan import FOREVER_MS, Fault
from tests.simulation.engine.world import World
from tests.simulation.history import EndCalled
from tests.support.sim.loop import Process


class Nemesis:
    """Injects the faults of a plan, and restarts the brokers that they stop."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.process = Process(world.loop, "nemesis")
        self.random = random.Random(f"{world.plan.seed}/nemesis")
        for machine in world.machines:
            machine.when_down = self.machine_down

    def begin(self) -> None:
        for fault in self.world.plan.faults:
            self.process.spawn(self._bring(fault))

    def machine_down(self, machine: Machine) -> None:
        """Restart the machine after a random delay."""
        self.process.call_later(self.random.choice((1, 10, 200)), self._start_again, machine, machine.process)

    def _start_again(self, machine: Machine, died: Process) -> None:
        if machine.process is died and self.world.loop.time_ms < machine.down_until_ms:
            self.process.call_later(200, self._start_again, machine, died)
        elif machine.process is died:
            self.start(machine)

    def start(self, machine: Machine) -> None:
        if not machine.in_service:
            return
        self.world.count("starts")
        machine.when_refused = self._refused
        try:
            machine.start()
        except Refused as refused:
            self._refused(str(refused))

    def _refused(self, reason: str) -> None:
        if not self.world.damaged:
            self.world.faults_found.append(f"a start was refused: {reason}")
        self.world.ending = True

    async def _bring(self, fault: Fault) -> None:
        await self.process.sleep(fault.at_ms)
        if self.world.ending:
            return
        self.world.count(f"fault: {fault.kind}")
        if self.world.trace.log is not None:
            self.world.trace.say(f"fault: {fault}")
        machine = self.world.machines[fault.machine]
        await getattr(self, f"_{fault.kind}")(machine, **fault.arguments)

    def heal(self, minority: Collection[int] = ()) -> None:
        """End the faults: repair clocks, disks and networks, and restart brokers that had disk errors.

        Args:
            minority: If given, these machines keep their faults, and lasting partitions stay.
        """
        for number, machine in enumerate(self.world.machines):
            if number in minority:
                continue
            machine.down_until_ms = 0
            machine.process.fuse = 0
            machine.process.resume()
            machine.jump_clock(-machine.wall_offset_ms)
            if isinstance(machine, ClusterMachine):
                machine.clock.synchronize()
            if machine.disk.heal():
                machine.die("power")
            elif self.world.is_cluster and machine.disk.has_failed:
                machine.die("kill")  # a replica whose disk was full stays offline until the next start
        self.world.network.blocked_until.clear()
        self.world.heal_network(keep_from_ms=FOREVER_MS if minority else math.inf)

    # -- machines

    async def _power(self, machine: Machine, fuse: int) -> None:
        self._die(machine, "power", fuse)

    async def _kill(self, machine: Machine, fuse: int) -> None:
        self._die(machine, "kill", fuse)

    def _die(self, machine: Machine, how: str, fuse: int) -> None:
        """Crash now, or after `fuse` more callbacks of the broker's process."""
        if not machine.up:
            if how == "power" and machine.in_service:
                machine.die("power")
        elif fuse:
            machine.dies_by = how
            machine.process.fuse = fuse
        else:
            machine.die(how)

    async def _cut_within(self, machine: Machine, changes: int) -> None:
        """Cut the power in the middle of a callback, after `changes` more disk changes."""
        machine.dies_by = "power"
        machine.disk.stop_after(changes)

    async def _cuts_in_commits(self, machine: Machine) -> None:
        """Until the run ends, cut the power shortly after a client has sent a commit."""
        events = self.world.events
        while not self.world.ending:
            known = len(events)
            await self.process.sleep(1)
            if machine.serving and any(isinstance(one, EndCalled) and one.commit for one in events[known:]):
                await self.process.sleep(self.random.uniform(0, machine.flush_ms))
                if not self.world.ending:
                    machine.die("power")

    async def _restart(self, machine: Machine, reboot: bool) -> None:
        if not machine.serving:
            return
        process = machine.process
        stopped: list[Exception | None] = []
        machine.stop(stopped.append)
        while machine.process is process and machine.up:
            if stopped:
                machine.stopped(reboot=reboot)
                return
            await self.process.sleep(1)

    # -- networks

    async def _reset(self, machine: Machine) -> None:
        connections = self.world.network.connections
        for number in sorted(connections):
            if self.random.random() < 0.5:
                connections[number].reset()

    async def _block(self, machine: Machine, direction: str, for_ms: float) -> None:
        self.world.network.block(direction, for_ms)

    # -- clocks and disks

    async def _clock(self, machine: Machine, by_ms: int) -> None:
        machine.jump_clock(by_ms)

    async def _io_error(self, machine: Machine, operation: str, metadata: bool, power_ms: int) -> None:
        """Fail one operation with EIO, then cut the power so that the page cache cannot hide the loss."""
        machine.disk.fail(operation, "raft" if metadata else "ranges", error=errno.EIO)
        machine.disk.needs_power_cut = True
        await self.process.sleep(power_ms)
        if not self.world.ending:
            self._die(machine, "power", 0)

    async def _disk_full(self, machine: Machine, operation: str, times: int) -> None:
        machine.disk.fail(operation, error=errno.ENOSPC, times=times)
        if operation == "write":
            machine.disk.needs_power_cut = True

    async def _broken_disk(self, machine: Machine, operation: str) -> None:
        """Fail every such operation on the files of ranges, until the process ends."""
        machine.disk.fail(operation, "ranges", times=sys.maxsize)
        machine.disk.needs_power_cut = True

    async def _no_space(self, machine: Machine) -> None:
        machine.disk.free_bytes = 0

    # -- clusters

    async def _blackout(self, machine: Machine) -> None:
        for one in self.world.cluster_nodes() or self.world.machines:
            one.die("power")

    async def _down(self, machine: Machine, for_ms: float) -> None:
        machine.down_until_ms = max(machine.down_until_ms, self.world.loop.time_ms + for_ms)
        self._die(machine, "power", 0)

    async def _hung_disk(
        self, machine: Machine, operations: list[str], path_part: str, for_ms: float
    ) -> None:
        """Let writes or flushes not return. A process that waits for one on its event loop is suspended."""
        disk, process = machine.disk, machine.process
        disk.hang(operations, path_part, on_blocked=process.stand_still)
        await self.process.sleep(for_ms)
        disk.end_hang()
        process.resume()

    async def _pause(self, machine: Machine, for_ms: float) -> None:
        """Suspend the process. When it resumes, it may handle requests before its expired timers."""
        process = machine.process
        process.stand_still()
        await self.process.sleep(for_ms)
        requests_first = self.random.random() < 0.5
        process.resume(lambda timer: requests_first and is_delivery(timer))

    async def _drift(self, machine: ClusterMachine, rate: float, for_ms: float) -> None:
        """Run the node's clock and timers at `rate`, while it goes on handling messages."""
        clock = machine.clock
        clock.set_rate(rate)
        await self.process.sleep(for_ms)
        clock.set_rate(1.0)

    async def _busy(self, machine: Machine, for_ms: float) -> None:
        """Make event-loop iterations slow, so that many events arrive in the same iteration."""
        process, loop = machine.process, self.world.loop
        until_ms = loop.time_ms + for_ms
        while loop.time_ms < until_ms and process.missed is None:
            process.stand_still()
            await self.process.sleep(self.random.uniform(1, 30))
            process.resume()
            await self.process.sleep(0.01)

    async def _hand_over(self, machine: ClusterMachine) -> None:
        machine.process.call_later(0, machine.hand_over)
        await self._busy(machine, self.random.choice((0, 200)))

    async def _cut_off(
        self,
        machine: ClusterMachine,
        others: list[int],
        ways: str,
        for_ms: float,
        holds: bool,
        channel: str = "all",
    ) -> None:
        """Partition the node from `others`. Clients can still reach it."""
        cut = [(machine.number, other) for other in others if ways != "in"]
        cut += [(other, machine.number) for other in others if ways != "out"]
        self.world.block(cut, for_ms, holds=holds, channel=channel)

    async def _lossy(self, machine: Machine, for_ms: float) -> None:
        self.world.loss = 0.2
        await self.process.sleep(for_ms)
        self.world.loss = 0.0

    async def _slow_disk(self, machine: Machine, for_ms: float) -> None:
        machine.flush_ms = 30.0
        await self.process.sleep(for_ms)
        machine.flush_ms = self.world.plan.flush_ms
