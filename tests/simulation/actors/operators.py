"""Administrators that maintain a cluster through the admin APIs, as docs/operations/cluster.md describes."""

from __future__ import annotations

import contextlib
from abc import abstractmethod
from collections.abc import Callable
from typing import Any

from broker.metadata.node_registry import NodeState
from tests.simulation.actors.actor import OK, Actor
from tests.simulation.engine.cluster_machine import ClusterMachine
from tests.simulation.engine.links import TIMEOUT_MS
from tests.simulation.engine.network import Gone
from wire.admin import cluster, layouts, private_api
from wire.apis import ApiKey

POLL_MS = 100
LIMIT_MS = 60_000
"""How long one wait may last after the faults have ended."""


class Stuck(Exception):
    """The cluster did not get to the expected state although the faults had ended."""


class Operator(Actor):
    """Changes the cluster while the clients run. After they stop, it finishes and waits for a stable cluster."""

    async def run(self) -> None:
        try:
            await self.operate()
            await self.await_status(_is_stable, "the cluster does not become stable")
        except Stuck as stuck:
            self.world.faults_found.append(str(stuck))

    @abstractmethod
    async def operate(self) -> None:
        """Make the changes. Raises Stuck."""

    def say(self, what: str) -> None:
        self.world.trace.say(f"{self.name}: {what}")

    def time_limit(self) -> Callable[[], bool]:
        """Return a function to poll. It returns True once it has been polled for `LIMIT_MS` without faults."""
        loop = self.world.loop
        since_ms = loop.time_ms

        def has_passed() -> bool:
            nonlocal since_ms
            if not self.over:
                since_ms = loop.time_ms
            return loop.time_ms - since_ms > LIMIT_MS

        return has_passed

    async def until(self, condition: Callable[[], object], failure: str, every_ms: float = POLL_MS) -> None:
        """Poll `condition` until it holds. Raises Stuck."""
        is_late = self.time_limit()
        while not condition():
            if is_late():
                raise Stuck(failure)
            await self.pause(every_ms)

    async def await_status(self, accept: Callable[[cluster.Response], bool], failure: str) -> None:
        await self.request(ApiKey.SEALOG_CLUSTER, cluster.Status(), failure, accept)

    async def request(
        self,
        key: ApiKey,
        request: private_api.Request,
        failure: str,
        accept: Callable[[Any], bool] = lambda _: True,
    ) -> None:
        """Repeat the request until it succeeds and `accept` returns True for the response. Raises Stuck."""
        is_late = self.time_limit()
        answer = None
        while not is_late():
            try:
                connection = await self.link.connection()
                answer = await connection.within(connection.send_private(key, request), TIMEOUT_MS)
            except Gone:
                self.link.forget_leaders()
            else:
                if not answer.error and accept(answer):
                    return
            await self.pause(3 * POLL_MS if self.over else POLL_MS)
        raise Stuck(f"{failure}: {answer}")


def _is_stable(status: cluster.Response) -> bool:
    """Return whether all nodes are up, all ranges have their replicas in sync, and placement has nothing to move."""
    count = len(status.nodes)
    return (
        all(node.state == NodeState.UP and not node.away for node in status.nodes)
        and all(
            one.leader >= 0
            and len(one.replicas) == min(one.wanted or count, count)
            and not (one.learners or one.out_of_sync)
            for one in status.ranges
        )
        and all(line.startswith(("waiting:", "nothing")) for line in status.plan)
    )


class MembershipAdmin(Operator):
    """Runs the `steps` of its options in order. Each is a pair of a method's name and its argument."""

    async def operate(self) -> None:
        await self.process.sleep(self.options["at_ms"])
        for step, argument in self.options["steps"]:
            self.say(f"{step} {argument}")
            await getattr(self, f"_{step}")(argument)
            self.world.count(f"membership: {step}")
            self.world.count("membership changes completed under load", not self.over)

    def _machine(self, node: int) -> ClusterMachine:
        machine = self.world.machines[node]
        assert isinstance(machine, ClusterMachine)
        return machine

    async def _add(self, node: int) -> None:
        machine = self._machine(node)
        request = cluster.Add(node=node, peer=machine.peer_address)

        def has_joined(status: cluster.Response) -> bool:
            return any(one.id == node and one.state == NodeState.UP for one in status.nodes)

        # The node starts after the request has succeeded, because a repeated request fails once it has joined.
        await self.request(ApiKey.SEALOG_CLUSTER, request, f"node {node} cannot be added")
        machine.commission([one.number for one in self.world.cluster_nodes()])
        await self.await_status(has_joined, f"node {node} does not join")

    async def _remove(self, node: int) -> None:
        machine = self._machine(node)
        machine.is_leaving = True
        await self.request(ApiKey.SEALOG_CLUSTER, cluster.Remove(node=node), f"node {node} cannot be removed")
        await self.await_status(
            lambda status: all(one.id != node for one in status.nodes), f"node {node} does not leave"
        )
        await self.until(lambda: not machine.in_service, f"node {node} was removed but does not exit")

    async def _remove_failed(self, node: int) -> None:
        """Remove a node whose machine has failed permanently."""
        self._machine(node).decommission("power")
        await self._remove(node)

    async def _replicate(self, factor: int) -> None:
        for topic in sorted(self.world.plan.topics):
            request = layouts.Replicate(topic=topic, factor=factor)
            await self.request(ApiKey.SEALOG_LAYOUT, request, f"{topic} cannot get {factor} replicas")

    async def run(self) -> None:
        await super().run()
        for machine in self.world.cluster_nodes():
            if machine.number >= self.world.plan.founders and machine.up:
                for hosted in machine.member.replica_manager.active():
                    kind = "coordinator shards" if hosted.record.holds_shards else "topics"
                    self.world.count(f"replicas of {kind} on added nodes")


class Maintenance(Operator):
    """Wipes nodes, moves replicas, changes replication factors and restarts the cluster, without awaiting the results.

    Every range keeps two replicas, and one node at a time is without its data, so nothing may be lost.
    """

    STEPS = ("wipe", "wipe", "move", "move", "replicate", "replicate", "restart_all")
    STEPS_DURING_A_REBUILD = ("restart_all", "restart_all", "move", "replicate")

    async def operate(self) -> None:
        await self.await_status(_is_stable, "the cluster does not start")
        while not self.over:
            await self._take(self.random.choice(self.STEPS))
            await self.pause(self.options["every_ms"] * self.random.choice((0.02, 0.2, 1, 2)))

    async def _take(self, step: str) -> None:
        with contextlib.suppress(Gone):
            if await getattr(self, f"_{step}")():
                self.world.count(f"maintenance: {step}")

    async def _wipe(self) -> bool:
        nodes = self.world.cluster_nodes()
        if not all(node.is_healthy for node in nodes):
            return False
        machine = self.random.choice(nodes)
        self.say(f"wipes {machine.name}")
        machine.wipe()
        if self.random.random() < 0.7:
            await self._disturb_rebuild(machine)
        return True

    async def _disturb_rebuild(self, machine: ClusterMachine) -> None:
        """Take a step while the node copies its ranges. A random pause would miss that short time."""

        def copies_ranges() -> bool:
            if not machine.serving or machine.member.rebuilds.awaits_metadata:
                return False
            return bool(machine.member.rebuilds.groups)

        await self.until(lambda: copies_ranges() or machine.is_healthy, f"{machine.name} is not rebuilt", 2)
        await self.pause(self.random.choice((1, 10, 100)))
        if copies_ranges():
            self.world.count("maintenance steps during a rebuild")
            await self._take(self.random.choice(self.STEPS_DURING_A_REBUILD))

    async def _restart_all(self) -> bool:
        nodes = self.world.cluster_nodes()
        late = self.random.choice(nodes)
        self.say(f"restarts all nodes, {late.name} late")
        late.down_until_ms = self.world.loop.time_ms + self.random.choice((0, 5_000, 5_000))
        for machine in nodes:
            machine.die(self.random.choice(("kill", "power")))
        return True

    async def _replicate(self) -> bool:
        topic = self.random.choice(sorted(self.world.plan.topics))
        request = layouts.Replicate(topic=topic, factor=self.random.randint(2, self.world.plan.nodes))
        self.say(str(request))
        return not (await (await self.link.connection()).ask_layout(request)).error

    async def _move(self) -> bool:
        topic = self.random.choice(sorted(self.world.plan.topics))
        replicas = self.random.sample(range(self.world.plan.nodes), self.random.choice((2, 3)))
        first = self.random.choice((0, self.random.randrange(self.world.partitions[topic])))
        self.say(f"moves {topic} from partition {first} on to {replicas}")
        partitions = [
            {"partition_index": index, "replicas": replicas}
            for index in range(first, self.world.partitions[topic])
        ]
        answer = await self.ask(
            ApiKey.ALTER_PARTITION_REASSIGNMENTS,
            1,
            allow_replication_factor_change=True,
            topics=[{"name": topic, "partitions": partitions}],
        )
        return any(one.error_code is OK for topic in answer.responses for one in topic.partitions)
