"""Commit latency on one range while another range of the same node waits for a slow device."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from bench import placement, throughput
from bench.load import JavaLoad
from bench.raw import RawConnection
from bench.report import Result, Table, Target
from bench.setting import SEALOG, Samples, Setting, alternate
from bench.systems import shims
from bench.systems.cluster import Cluster, SealogCluster
from bench.systems.sealog import SealogProcess
from wire.apis import ApiKey
from wire.records.encoding import Record, build_batch

TINY = {"nodes": (1,), "megabytes": 1, "seconds": 0.2, "rounds": 1}
QUICK = {"nodes": (1, 3), "megabytes": 30, "seconds": 1.5, "rounds": 2}
FULL = {"nodes": (1, 3), "megabytes": 30, "seconds": 5.0, "rounds": 3}

TOPIC, SLOW_TOPIC = "bystander", "slow"
DELAY_MS = 30
PAUSE_S = 0.05
RATE = 200
PRODUCERS = 8
FETCH_BYTES = 1 << 19
HEALTHY = "healthy disk"
DELAYS_MS = {HEALTHY: (0, 0), "slow writes": (DELAY_MS, 0), "cold reads": (0, DELAY_MS)}
"""By condition: the delay of a write, and of a read that misses the page cache."""


def run(setting: Setting, *, nodes: tuple[int, ...], megabytes: int, seconds: float, rounds: int) -> Result:
    result = Result(
        "isolation",
        "Isolation from a slow range",
        f"Transactions on one topic arrive at {RATE} per second. Meanwhile a producer and a lagging consumer each send "
        f"a request to another topic every {PAUSE_S * 1000:g} ms. A preloaded library delays that topic's writes, or "
        f"its reads that miss the page cache, by {DELAY_MS} ms. On three nodes, one node leads both topics and "
        "coordinates the transactions, and all replicas are slow. Latencies of the first topic's transactions are in "
        "milliseconds.",
    )
    table = Table("", ["system", "the other range has", "p50", "p99", "max", "its requests"])
    control = setting.folder / "slowdisk"
    env = shims.preload(shims.build("slowdisk")) | {"SLOWDISK_CONTROL": str(control)}
    for size in nodes:
        title = "single broker" if size == 1 else f"{size} nodes"
        setting.say(f"isolation: {title}")
        folder = setting.new_folder(SEALOG)
        cluster = (
            Cluster({1: SealogProcess(folder, env=env)})
            if size == 1
            else SealogCluster(folder, size, env=env)
        )
        with cluster:
            scene = _Scene(setting.client(), cluster, control, megabytes, seconds)
            found = alternate(list(DELAYS_MS), rounds, scene.measure)
        times = {condition: Samples.of_times(answers, "txn") for condition, answers in found.items()}
        for condition, ms in times.items():
            requests = sum(one["requests"] for one in found[condition])
            table.rows.append([f"sealog, {title}", condition, ms.p50, ms.p99, ms.percentile(100), requests])
            if condition != HEALTHY:
                text = (
                    f"{title.capitalize()}, {condition} on another range: commit p99 against a healthy disk"
                )
                result.targets.append(Target.ratio(text, ms.p99, times[HEALTHY].p99, "ms", at_most=2))
    result.tables.append(table)
    return result


class _Scene:
    """The two topics on one leader, with `megabytes` of records in the slow one."""

    def __init__(
        self, load: JavaLoad, cluster: Cluster, control: Path, megabytes: int, seconds: float
    ) -> None:
        self._load = load
        self._cluster = cluster
        self._control = control
        self._seconds = seconds
        nodes = sorted(cluster.nodes)
        self._leader = cluster.nodes[nodes[0]]
        self._ids = placement.transactional_ids(cluster, nodes[:1] * PRODUCERS)
        where = {"assignment": [nodes]} if len(nodes) > 1 else {}
        load.ask("topic", cluster, topic=TOPIC, partitions=1, **where)
        load.ask("first", cluster, topic=TOPIC, transaction=True)
        before = self._log_directories()
        load.ask("topic", cluster, topic=SLOW_TOPIC, partitions=1, **where)
        self._records = megabytes * 1_000_000 // 1024
        throughput.produce(load, cluster.address, SLOW_TOPIC, records=self._records)
        self._slow = self._log_directories() - before
        if len(self._slow) != len(nodes):
            raise RuntimeError(f"expected one directory of the slow topic on each node, found {self._slow}")
        self._offset = 0

    def _log_directories(self) -> set[Path]:
        return {
            file.parent.resolve()
            for node in self._cluster.nodes.values()
            for file in node.data.rglob("*.seg")
        }

    def measure(self, condition: str) -> dict[str, Any]:
        delays = " ".join(str(ms * 1000) for ms in DELAYS_MS[condition])
        self._control.write_text("\n".join([delays, *map(str, self._slow)]), encoding="utf-8")
        shape = {"topic": TOPIC, "partitions": 1, "width": 1, "producers": PRODUCERS, "rate": RATE}
        requests: list[None] = []
        with self._repeating(self._produce, requests), self._repeating(self._fetch, requests):
            length = {"seconds": self._seconds, "warmup_s": self._seconds / 5}
            answer = self._load.ask("concurrent", self._cluster, **shape, **length, ids=self._ids)
        self._control.unlink()
        return answer | {"requests": len(requests)}

    @contextmanager
    def _repeating(self, request: Callable[[RawConnection], None], done: list[None]) -> Iterator[None]:
        """Send `request` from a thread, with a pause after each, until the block ends."""
        stop = threading.Event()

        def repeat(connection: RawConnection) -> None:
            while not stop.wait(PAUSE_S):
                request(connection)
                done.append(None)

        with closing(RawConnection(self._leader.address)) as connection, ThreadPoolExecutor(1) as thread:
            repeating = thread.submit(partial(repeat, connection))
            try:
                yield
            finally:
                stop.set()
            repeating.result()

    def _produce(self, connection: RawConnection) -> None:
        batch = build_batch([Record(None, bytes(1024), timestamp=-1)])
        data = [{"name": SLOW_TOPIC, "partition_data": [{"index": 0, "records": batch}]}]
        response = connection.call(
            ApiKey.PRODUCE, "produce", 9, transactional_id=None, acks=-1, timeout=15_000, topic_data=data
        )
        if code := response.responses[0].partition_responses[0].error_code:
            raise RuntimeError(f"a write to the slow topic failed with {code!r}")

    def _fetch(self, connection: RawConnection) -> None:
        wanted = {"partition": 0, "fetch_offset": self._offset, "partition_max_bytes": FETCH_BYTES}
        topics = [{"topic": SLOW_TOPIC, "partitions": [wanted]}]
        response = connection.call(
            ApiKey.FETCH, "fetch", 4, replica_id=-1, max_wait=500, min_bytes=1, topics=topics
        )
        if code := response.responses[0].partitions[0].error_code:
            raise RuntimeError(f"a read of the slow topic failed with {code!r}")
        # Jump further than the broker reads ahead, so that every fetch is cold.
        self._offset = (self._offset + 4 * FETCH_BYTES // 1024 + 1) % self._records
