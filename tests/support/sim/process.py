"""A broker's process in virtual time. Directed tests and the simulator all start their nodes here."""

from __future__ import annotations

import random
import uuid
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from broker.app.cluster_node import ClusterNode
from broker.app.environment import Environment
from broker.app.no_peers import NoPeers
from broker.config.broker_config import BrokerConfig
from broker.metadata.data_directory import claim
from raftish.core.config import Config
from storage.cleanup.compaction_job import Job, JobDone
from storage.cleanup.compaction_rewrite import rewrite
from storage.io.clock import Scheduler
from storage.segment.format import CorruptLog
from tests.support.sim.bucket import SimBucket, SimWorkers
from tests.support.sim.disk import SimDisk


class Peering(NamedTuple):
    """How a node reaches the others; see `Environment`. The defaults describe a single broker."""

    addresses: Mapping[int, tuple[str, int]] = {}
    network: Any = NoPeers()
    relay: Any = NoPeers()
    raft_config: Config = Config()


SINGLE_BROKER = Peering()


class SimCompaction:
    """A compaction worker on the event loop.

    Args:
        delay_ms: Draws the delay before a job runs, and that before its result arrives. Without it, both happen 1 ms
            after the job is submitted.
        on_job: Told whether each job has succeeded.
    """

    def __init__(
        self,
        disk: SimDisk,
        scheduler: Scheduler,
        delay_ms: Callable[[], float] | None = None,
        on_job: Callable[[bool], None] = lambda succeeded: None,
    ) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._delay_ms = delay_ms
        self._on_job = on_job

    def run(self, job: Job, done: JobDone) -> None:
        self._scheduler.call_later(self._delay_ms() if self._delay_ms else 1, self._work, job, done)

    def _work(self, job: Job, done: JobDone) -> None:
        try:
            outcome = rewrite(self._disk, job)
        except (OSError, CorruptLog) as error:
            outcome = str(error)
        self._on_job(not isinstance(outcome, str))
        if self._delay_ms is None:
            done(outcome)
        else:
            self._scheduler.call_later(self._delay_ms(), done, outcome)


def load_node(
    disk: SimDisk,
    scheduler: Scheduler,
    config: BrokerConfig,
    rng: random.Random,
    *,
    fatal: Callable[[Exception], None],
    host: str = "sim",
    peering: Peering = SINGLE_BROKER,
    compaction: SimCompaction | None = None,
    bucket: SimBucket | None = None,
) -> ClusterNode:
    """Load a node from its disk as `sealog serve` does. The caller starts it."""
    claim(disk, config.node_id)
    env = Environment(
        config.node_id,
        peering.addresses,
        disk,
        scheduler,
        config,
        peering.network,
        rng.random if peering.addresses else lambda: 0.5,
        lambda: uuid.UUID(int=rng.getrandbits(128), version=4),
        peering.relay,
        compaction or SimCompaction(disk, scheduler),
        fatal=fatal,
        raft_config=peering.raft_config,
        remote_workers=SimWorkers(bucket, disk, scheduler) if bucket is not None else None,
    )
    node = ClusterNode(env)
    node.advertised = (host, 9092)
    return node


class RelayedTo:
    """A session transport that passes one response to `done`, or None if the session closes first."""

    def __init__(self, new_session, frame, done):
        self.done = done
        self.session = new_session(self)
        self.session.received(frame)

    def write(self, buffers):
        self._tell(b"".join(bytes(buffer) for buffer in buffers))

    def close(self):
        self._tell(None)

    def set_reading(self, reading):
        pass

    def _tell(self, answer):
        done, self.done = self.done, lambda _: None
        done(answer)
