"""What one snapshot per second costs the producers of a three-node cluster."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from bench.report import Result, Table, Target, percentile
from bench.setting import SEALOG, Samples, Setting, alternate
from bench.systems.admin_clients import SnapshotClient
from bench.systems.cluster import SealogCluster
from bench.workloads.turns import PARTITIONS, TOPIC, TXN

TINY = {"producers": 2, "seconds": 0.3, "rounds": 1}
QUICK = {"producers": 64, "seconds": 4.0, "rounds": 2}
FULL = {"producers": 64, "seconds": 10.0, "rounds": 5}

WIDTH = 4
INTERVAL_S = 1.0
WITH_SNAPSHOTS = f"{SEALOG}, one snapshot per second"


def run(setting: Setting, *, producers: int, seconds: float, rounds: int) -> Result:
    result = Result(
        "snapshots",
        "Snapshots",
        f"{producers} producers on three nodes run transactions over {WIDTH} partitions back to back, with and without "
        f"a client that takes snapshots of their topic. {rounds} rounds of {seconds:g} s. Latencies are in "
        "milliseconds, from a transaction's first write to the end of its commit.",
    )
    load, shape = setting.client(), {"topic": TOPIC, "partitions": PARTITIONS}
    snapshot_ms: list[float] = []
    with SealogCluster(setting.new_folder(SEALOG)) as cluster, ThreadPoolExecutor(1) as thread:

        def measure(name: str) -> dict[str, Any]:
            stop = threading.Event()
            if name != WITH_SNAPSHOTS:
                stop.set()
            taking = thread.submit(_take_snapshots, cluster.nodes[1].address, stop)
            timing = {"seconds": seconds, "warmup_s": seconds / 4}
            try:
                return load.ask("concurrent", cluster, **shape, **timing, width=WIDTH, producers=producers)
            finally:
                stop.set()
                snapshot_ms.extend(taking.result())

        setting.say(f"snapshots: {producers} producers")
        load.ask("topic", cluster, **shape)
        with setting.warming_up():
            measure(SEALOG)
        found = alternate([SEALOG, WITH_SNAPSHOTS], rounds, measure)
    times = {name: Samples.of_times(answers, TXN) for name, answers in found.items()}
    result.raw["p99 by round"] = {
        name: [percentile(one, 99) for one in ms.rounds] for name, ms in times.items()
    }
    result.raw["snapshot"] = snapshot_ms
    table = Table("", ["system", "transactions/s", "p50", "p99", "snapshot, p50"])
    for name, ms in times.items():
        rate = percentile([one["per_second"] for one in found[name]], 50)
        table.rows.append(
            [name, rate, ms.p50, ms.p99, percentile(snapshot_ms, 50) if name == WITH_SNAPSHOTS else None]
        )
    result.tables.append(table)
    text = f"Three nodes, {producers} producers: p99 with one snapshot per second against none"
    result.targets.append(
        Target.ratio(text, times[WITH_SNAPSHOTS].p99, times[SEALOG].p99, "ms", at_most=1.2, is_headline=False)
    )
    return result


def _take_snapshots(address: str, stop: threading.Event) -> list[float]:
    """Take a snapshot every `INTERVAL_S` until `stop` is set, and return how many milliseconds each took."""
    durations_ms = []
    with SnapshotClient(address) as client:
        while not stop.is_set():
            began = time.monotonic()
            client.take(TOPIC)
            durations_ms.append(1000 * (time.monotonic() - began))
            stop.wait(began + INTERVAL_S - time.monotonic())
    return durations_ms
