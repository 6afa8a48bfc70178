"""A simulated machine with a disk and one broker. It can be stopped, killed or lose power at any callback."""

from __future__ import annotations

import random
import traceback
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from broker.app.cluster_node import ClusterNode
from broker.app.request_router import RequestRouter
from broker.app.single_broker import when_serving
from broker.config.broker_config import BrokerConfig
from broker.metadata.data_directory import ForeignDataDirectory
from broker.metadata.fatal import Fatal
from broker.net.session import Session
from broker.replicas.transactions.read_barrier import FETCH_WAIT_MS
from storage.io.clock import Scheduler
from storage.segment.format import CorruptLog
from tests.support.sim.disk import TOTAL_BYTES, PowerCut, SimDisk
from tests.support.sim.loop import Process
from tests.support.sim.process import SINGLE_BROKER, Peering, SimCompaction, load_node
from txn.store import MetaStoreError
from wire.errors import KafkaError

if TYPE_CHECKING:
    from tests.simulation.engine.world import World

PARTIAL_CRASH_SHARE = 0.3
REFUSALS = (CorruptLog, MetaStoreError, Fatal, ForeignDataDirectory, KafkaError)


class Refused(Exception):
    """The broker refused to start because its data directory is incomplete or damaged."""


class FaultyDisk(SimDisk):
    """A disk that tracks injected errors.

    `needs_power_cut` is set when an error has stopped the broker or left the page cache different from the device.
    """

    needs_power_cut = False
    has_failed = False
    """An error was injected during the life of the current process."""

    def fail(self, *args: Any, **named: Any) -> None:
        self.has_failed = True
        super().fail(*args, **named)

    def heal(self) -> bool:
        """Cancel pending faults, and return whether the machine needs a power cut to recover."""
        self._failures.clear()
        self._stop_at = None
        self.end_hang()
        self.free_bytes = TOTAL_BYTES
        needed, self.needs_power_cut = self.needs_power_cut, False
        return needed


class Machine:
    """Runs one broker. Clients can connect while `serving` is true. `on_fault` receives internal errors."""

    member: ClusterNode

    def __init__(
        self,
        world: World,
        number: int,
        seed: str,
        settings: Mapping[str, Any],
        *,
        flush_ms: float,
        on_fault: Callable[[str], None],
        count: Callable[[str], None],
    ) -> None:
        self.world = world
        self.number = number
        self.network = world.network
        self.name = f"m{number}"
        self.random = random.Random(seed)
        self._partial_crashes = random.Random(f"{seed}/partial")
        self.settings = dict(settings)
        self.flush_ms = flush_ms
        self.slow_until_ms = 0.0
        """Until then, a client may get the response to a Fetch that gave up waiting for a slow flush."""
        self.on_fault = on_fault
        self.count = count
        self.wall_offset_ms = 0
        self.serving = False
        self.started_ms = 0.0
        self.in_service = True
        """False before a node is added to its cluster and after it has left. The machine then stays off."""
        self.down_until_ms = 0.0
        """The machine is not started again before this time."""
        self.refusal: str | None = None
        """Why the broker refused to start, if it did."""
        self.dies_by: str = ""
        world.disks[number] = FaultyDisk(None, flush_delay_ms=self._flush_delay)
        world.boot(number).alive = False
        self.when_down: Callable[[Machine], None] = lambda _: None
        self.when_refused: Callable[[str], None] = on_fault
        self.node: RequestRouter | None = None

    @property
    def disk(self) -> FaultyDisk:
        return self.world.disks[self.number]

    @property
    def process(self) -> Process:
        return self.world.processes[self.number]

    def _flush_delay(self, path: str) -> float:
        draw = self.random.random
        if draw() < 0.02:
            delay_ms = self.flush_ms * (10 + 100 * draw())
            if 2 * delay_ms > FETCH_WAIT_MS:  # An Outcomes entry may wait for two flushes.
                self.slow_until_ms = max(
                    self.slow_until_ms, self.world.loop.time_ms + delay_ms + FETCH_WAIT_MS
                )
            return delay_ms
        return self.flush_ms * (0.2 + 1.6 * draw())

    def new_session(self, transport: Any, *, from_peer: bool = False) -> Session:
        assert self.node is not None
        return Session(self.node, transport, "sim", on_fault=self._session_fault, from_peer=from_peer)

    def _callback_failed(self, error: BaseException) -> None:
        if isinstance(error, PowerCut):
            self._died()
            return
        trace = "".join(traceback.format_exception(error)[-4:])
        self.on_fault(f"a callback of the broker failed: {trace}")

    def _session_fault(self) -> None:
        self.on_fault("a request failed inside the broker")

    # -- lifecycle

    def start(self) -> None:
        """Start a broker on the disk. It sets `serving` once it is ready. Raises Refused."""
        assert not self.process.alive, "one at a time"
        process = self.world.boot(self.number)
        self.started_ms = process.loop.time_ms
        process.wall_offset_ms = self.wall_offset_ms
        process.burnt = self._died
        process.failed = self._callback_failed
        try:
            self._launch(process)
        except PowerCut:
            self._died()
        except REFUSALS as refusal:
            # A KafkaError means that recovery read damaged data, which `sealog serve` also reports.
            self.world.halt(self.number)
            self.refusal = f"{type(refusal).__name__}: {refusal}"
            raise Refused(self.refusal) from refusal
        except OSError:
            # A disk error ends the process. The nemesis restarts it.
            self._failed_start(process)
        except Exception as error:
            self.world.halt(self.number)
            self.refusal = "".join(traceback.format_exception(error)[-4:])
            self.on_fault(f"startup failed without an error message: {self.refusal}")
            raise Refused(self.refusal) from error

    def _load(self, clock: Scheduler, config: BrokerConfig, peering: Peering = SINGLE_BROKER) -> None:
        process = self.process
        self.member = self.world.members[self.number] = load_node(
            self.disk,
            clock,
            config,
            self.random,
            fatal=lambda error: process.call_soon(self._gave_up, error),
            host=self.name,
            peering=peering,
            compaction=SimCompaction(self.disk, process, lambda: 1 + 50 * self.random.random()),
        )

    def _launch(self, process: Process) -> None:
        self._load(process, BrokerConfig(**self.settings))
        self.member.start()
        when_serving(self.member, self._recovered)

    def _recovered(self) -> None:
        if any(one.table.by_deadline for one in self.member.shards.coordinators()):
            self.count("transactions that continued after a restart")
        self._ready()

    def _ready(self) -> None:
        self.node = self.member.node
        self.serving = True

    def _gave_up(self, error: Exception) -> None:
        if not self.serving and isinstance(error, REFUSALS) and not self.disk.has_failed:
            # Replicas are opened in the background, so `start` has returned by now.
            self.world.halt(self.number)
            self.refusal = f"{type(error).__name__}: {error}"
            self.when_refused(self.refusal)
            return
        if not self.disk.has_failed:
            self.on_fault(f"{self.name} gave up, though its disk is whole: {error!r}")
        self.count("nodes that gave up at a fault of the disk")
        self.die("kill")

    def _failed_start(self, process: Process) -> None:
        self.count("restarts that hit a disk error")
        self.die("kill")

    @property
    def up(self) -> bool:
        return self.process.alive

    def _died(self) -> None:
        """Crash because the fuse expired or the disk lost power during an operation."""
        self.die(self.dies_by or "power")

    def die(self, how: str, keep: str = "random") -> None:
        """Crash the broker. With "kill" all written data survives. With "power" only flushed data is certain to.

        Some power cuts hit only the file system, and some kills take the shared memory, as a new container does.
        """
        is_partial = self._partial_crashes.random() < PARTIAL_CRASH_SHARE
        if how == "power" or self.disk.needs_power_cut:
            # After a failed writeback the page cache shows data that the device lacks, so reboot even for a kill.
            self.count("page caches lost without a reboot" if is_partial else "reboots")
            self.world.crash_disk(
                self.number, "remount" if is_partial else "power", self.random.getrandbits(48), keep
            )
            self.wall_offset_ms = 0
        else:
            self.world.crash_disk(self.number, "kill")
            if is_partial:
                self.disk.memory.regions.clear()
        self.disk.__class__ = FaultyDisk
        self._gone()

    def stop(self, stopped: Callable[[Exception | None], None]) -> None:
        """A clean stop. `stopped` is called when the last file is closed."""
        assert self.node is not None
        self._close_connections()
        try:
            self.member.stop(lambda: stopped(None))
        except PowerCut:
            self._died()

    def _close_connections(self) -> None:
        self.serving = False
        self.network.machine_died(self.process)

    def stopped(self, *, reboot: bool) -> None:
        """End the process after a clean stop. With `reboot`, also discard all unflushed data."""
        if reboot:
            self.die("power", keep="none")
        else:
            self.die("kill")

    def _gone(self) -> None:
        self.world.halt(self.number)
        self.serving = False
        self.node = None
        self.dies_by = ""
        self.network.machine_died(self.process)
        self.when_down(self)

    def jump_clock(self, by_ms: int) -> None:
        self.wall_offset_ms += by_ms
        self.process.wall_offset_ms = self.wall_offset_ms
