"""Everything that a node gets from outside. `sealog serve` passes the real things, and the simulator its own."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from uuid import UUID

from broker.api.forwarding import Relay
from broker.config.broker_config import BrokerConfig
from broker.net.pacing import Offload
from broker.replicas.raft.peer_directory import Address, Links
from broker.tiering.interfaces import Workers
from raftish.core.config import Config
from storage.cleanup.compaction_job import Worker
from storage.io.clock import Scheduler
from storage.io.disk import Disk


@dataclass(frozen=True, slots=True)
class Environment:
    """A node's identity and configuration, and its disk, clock, network and randomness."""

    node_id: int
    peers: Mapping[int, Address]
    """The peer addresses in `--peers`, by node id. Empty for a single broker."""
    disk: Disk
    scheduler: Scheduler
    config: BrokerConfig
    """The configuration at the start, without dynamic changes."""
    network: Links
    jitter: Callable[[], float]
    """Returns a random number between 0 and 1, for election timeouts."""
    new_uuid: Callable[[], UUID]
    relay: Relay
    """Forwards client requests to the controller."""
    compaction_worker: Worker
    fatal: Callable[[Exception], None]
    """Called when the process has to stop."""
    raft_config: Config
    remote_workers: Workers | None = None
    """Runs the jobs of tiered storage. None if no object store is configured."""
    offload: Offload | None = None
    """The worker threads. Without them, long computations run on the event loop."""

    @property
    def may_rebuild(self) -> bool:
        """Whether lost or damaged replicas are rebuilt from peers."""
        return self.config.repair_damaged_replicas and bool(self.peers)

    def new_process_id(self) -> int:
        return self.new_uuid().int >> 76

    def new_directory_id(self) -> int:
        return self.new_uuid().int >> 72
