"""What one snapshot per second costs the producers of a three-node cluster."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from bench.report import Result, Table, Target, percentile, shown
from bench.setting import SEALOG, Samples, Setting, alternate
from bench.systems.admin_clients import SnapshotClient
from bench.systems.cluster import SealogCluster
from bench.workloads.cluster import TOPIC, WIDTH, place, transact
from bench.workloads.turns import TXN

# With an even number of rounds, each variant runs first equally often.
TINY = {"producers": 2, "seconds": 0.3, "rounds": 1, "warmup_s": 0.1}
QUICK = {"producers": 64, "seconds": 4.0, "rounds": 2, "warmup_s": 8.0}
FULL = {"producers": 64, "seconds": 4.0, "rounds": 6, "warmup_s": 20.0}

INTERVAL_S = 1.0
WITH_SNAPSHOTS = f"{SEALOG}, one snapshot per second"


def run(setting: Setting, *, producers: int, seconds: float, rounds: int, warmup_s: float) -> Result:
    result = Result(
        "snapshots",
        "Snapshots",
        f"{producers} producers on three nodes run transactions back to back, with and without a client that takes "
        f"snapshots of their topic. A transaction writes to {WIDTH} partitions on all three nodes, and each node "
        f"coordinates a third of the producers. The variants alternate in {rounds} rounds of {seconds:g} s. Latencies "
        "are in milliseconds, from a transaction's first write to the end of its commit.",
    )
    load = setting.client()
    with SealogCluster(setting.new_folder(SEALOG)) as cluster, ThreadPoolExecutor(1) as thread:
        placed = place(load, cluster, producers)

        def measure(name: str, length_s: float = seconds) -> dict[str, Any]:
            stop = threading.Event()
            if name != WITH_SNAPSHOTS:
                stop.set()
            taking = thread.submit(_take_snapshots, cluster.nodes[1].address, stop)
            try:
                answer = transact(result, load, placed, producers=producers, spread=True, seconds=length_s)
            finally:
                stop.set()
            return answer | {"snapshot_ms": taking.result()}

        setting.say(f"snapshots: {producers} producers")
        with setting.warming_up():
            measure(WITH_SNAPSHOTS, warmup_s)
        found = alternate([SEALOG, WITH_SNAPSHOTS], rounds, measure)
    times = {name: Samples.of_times(answers, TXN) for name, answers in found.items()}
    p99s = {name: [percentile(one, 99) for one in ms.rounds] for name, ms in times.items()}
    snapshot_ms = [ms for answer in found[WITH_SNAPSHOTS] for ms in answer["snapshot_ms"]]
    result.raw |= {"p99 by round": p99s, "snapshot": snapshot_ms}
    table = Table("", ["system", "transactions/s", "p50", "p99", "p99 of the rounds"])
    for name, ms in times.items():
        rate = percentile([one["per_second"] for one in found[name]], 50)
        table.rows.append(
            [name, rate, ms.p50, ms.p99, f"{shown(min(p99s[name]))} .. {shown(max(p99s[name]))}"]
        )
    result.tables.append(table)
    late = sum(ms > 1000 * INTERVAL_S for ms in snapshot_ms)
    result.notes.append(
        f"The {len(snapshot_ms)} snapshots took a median of {shown(percentile(snapshot_ms, 50))} ms, and {late} of "
        "them took so long that the next one was late."
    )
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
