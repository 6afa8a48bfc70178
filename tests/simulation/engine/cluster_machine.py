"""A simulated machine that runs a cluster node, wired as in `broker.app.serve`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from broker.app.cluster_node import ClusterNode
from broker.config.broker_config import BrokerConfig
from broker.metadata.data_directory import HARD_STATES, METADATA_DIRECTORY, REMOVED, REMOVED_LINE
from broker.net.forwarding_client import POLL_S
from raftish.core.config import Config
from tests.simulation.engine.clock import DriftingClock
from tests.simulation.engine.machine import FaultyDisk, Machine, Refused
from tests.support.sim.loop import Process
from tests.support.sim.process import Peering, RelayedTo
from tests.support.sim.world import Port

RAFT = Config(election_timeout_ms=300, heartbeat_ms=75, retry_ms=150)
DISK_STALL_MS = 900
PEER_PORT = 9093


def _observe_shards(member: ClusterNode, on_shard: Callable[[int, int], None]) -> None:
    """Pass the number and the loss term of each coordinator shard that the node loads to `on_shard`."""
    loss_term = member._coordinators.loss_term

    def observed(group: int, shard: int) -> int:
        term, record = loss_term(group, shard), member.replica_manager.hosted[group].record
        for number in range(record.first, record.last + 1):
            on_shard(number, term)
        return term

    member._coordinators.loss_term = observed  # type: ignore[method-assign]


class ClusterMachine(Machine):
    """Also acts as the node's request forwarder."""

    def __init__(self, on_shard: Callable[[int, int], None], *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self._on_shard = on_shard
        self.clock = DriftingClock(self.process)
        self.configured_peers: Sequence[int] = ()
        """The nodes in `--peers`."""
        self.short_timeouts = True
        self.is_leaving = False
        """An operator is removing the node, so it may exit."""
        self.damaged_path: str | None = None
        """The file whose bits were flipped, until the node has repaired it."""
        self.postponed_rebuilds: set[int] = set()
        """Raft groups whose damaged replica moved away before it was rebuilt. If it returns, its rebuild resumes."""

    @property
    def peer_address(self) -> str:
        return f"{self.name}:{PEER_PORT}"

    @property
    def reported_damage(self) -> str | None:
        member = self.member
        if set(member.rebuilds.groups) - self.postponed_rebuilds or member.rebuilds.awaits_metadata:
            return f"it rebuilds the Raft groups {sorted(member.rebuilds.groups)}"
        return next((one.damage for one in member.replica_manager.hosted.values() if one.damage), None)

    @property
    def unfinished_rebuilds(self) -> set[int]:
        """The Raft groups that the hard state marks as rebuilding, including those that have moved away."""
        table = self.member.rebuilds._hard_states
        return {group for group in table.groups if table.state(group).rebuilding}

    @property
    def is_healthy(self) -> bool:
        if not (self.serving and self.member.has_started) or self.reported_damage is not None:
            return False
        return not any(one.is_faulty for one in self.member.replica_manager.hosted.values())

    # -- lifecycle

    def commission(self, peers: Sequence[int]) -> None:
        """Have the node started, with itself and `peers` in `--peers`."""
        self.configured_peers = sorted({self.number, *peers})
        self.in_service = True
        self.when_down(self)

    def decommission(self, how: str) -> None:
        """Crash the node and never start it again."""
        self.in_service = False
        self.die(how)

    def wipe(self) -> None:
        """Crash the node, and have it started with an empty data directory."""
        self.world.disks[self.number] = FaultyDisk(None, flush_delay_ms=self._flush_delay)
        self.die("power")

    def start(self) -> None:
        """Start the node. If it refuses for an expected reason, do what its message tells the operator."""
        try:
            super().start()
        except Refused as refused:
            if self.is_leaving and self.disk.exists(REMOVED):
                self.decommission("kill")
            elif self.damaged_path == HARD_STATES and f"{HARD_STATES} is damaged" in str(refused):
                self.count("data directories replaced")
                self.wipe()
            else:
                raise
            self.refusal = None

    def _gave_up(self, error: Exception) -> None:
        if self.is_leaving and str(error) == REMOVED_LINE:
            self.decommission("kill")
        elif (path := self.damaged_path) and path.startswith(METADATA_DIRECTORY) and path in str(error):
            # A running node that reads a damaged metadata entry exits. Its next start rebuilds the metadata.
            self.die("kill")
        else:
            super()._gave_up(error)

    def _launch(self, process: Process) -> None:
        self.clock = DriftingClock(process)
        stall = {"disk_stall_timeout_ms": DISK_STALL_MS} if self.short_timeouts else {}
        # Unless the plan damages files, a repair could only hide a defect.
        config = BrokerConfig(
            node_id=self.number, **{"repair_damaged_replicas": False} | stall | self.settings
        )
        addresses = {number: (self._other(number).name, PEER_PORT) for number in self.configured_peers}
        self._load(
            self.clock,
            config,
            Peering(
                addresses, Port(self.world, self.number), self, RAFT if self.short_timeouts else Config()
            ),
        )
        _observe_shards(self.member, self._on_shard)
        self.member.start()
        self._ready()

    def stop(self, stopped: Callable[[Exception | None], None]) -> None:
        """Stop cleanly, serving clients until the leaderships are transferred."""

        def handed_over() -> None:
            if self.serving:
                self._close_connections()
                self.member.stop(lambda: stopped(None))

        self.process.call_later(
            0, self.member.transfer_all_leaderships, lambda: self.process.call_soon(handed_over)
        )

    def hand_over(self) -> None:
        """Transfer about half of the leaderships to random nodes, which may be down."""
        for group in list(self.member.host.groups):
            if self.random.random() < 0.5:
                self.member.leaderships.transfer_leadership(
                    group, self.random.randrange(len(self.world.machines))
                )

    def roll(self, group: int) -> None:
        """Seal the range's active segment, if this node leads it."""
        replica = self.member.replica_manager.replica_of(group)
        if replica is not None and replica.leads and not replica.is_retiring:
            replica.roll()

    def _other(self, number: int) -> ClusterMachine:
        machine = self.world.machines[number]
        assert isinstance(machine, ClusterMachine)
        return machine

    # -- `broker.api.forwarding.Relay`

    def ask(self, frame: bytes, done: Callable[[bytes | None], None]) -> None:
        controller = self.member.route_to_controller()
        if controller is None:
            self.process.call_soon(done, None)
            return
        there = self._other(controller)
        asker, asked = self.process, there.process
        is_over = False

        def end(answer: bytes | None) -> None:
            nonlocal is_over
            if not is_over and asker.alive:
                is_over = True
                done(answer)

        def carry(way: tuple[int, int], arrive: Callable[..., None], *args: Any) -> None:
            if not self.world.carry(way, arrive, *args):
                asker.call_later(1000 * POLL_S, end, None)

        def arrived() -> None:
            if there.serving:
                RelayedTo(
                    partial(there.new_session, from_peer=True),
                    frame,
                    lambda answer: carry((there.number, self.number), end, answer),
                )

        def look() -> None:
            if not (asked.alive and there.serving) or self.member.route_to_controller() != controller:
                end(None)
            elif not is_over:
                asker.call_later(1000 * POLL_S, look)

        carry((self.number, there.number), arrived)
        asker.call_later(1000 * POLL_S, look)
