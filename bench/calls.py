"""Counts the Python calls that real broker processes make per transaction, by function.

Compiled modules and built-in functions are not counted. Resuming a generator counts as a call.
"""

from __future__ import annotations

import marshal
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from bench import placement
from bench.light_client import TIMEOUT_S, Producer, transact
from bench.raw import RawConnection
from bench.report import Result, Table, Target
from bench.systems.cluster import Cluster, SealogCluster
from bench.systems.sealog import SealogProcess
from bench.workloads.cluster import BLOCKS, TOPIC, WIDTH
from wire.apis import ApiKey

MAX_CALLS = 200

_PROFILED = """
import cProfile, os, runpy, signal, sys
_, file, _, _, *sys.argv = sys.argv
profile = cProfile.Profile(builtins=False, subcalls=False)
signal.signal(signal.SIGUSR1, lambda *_: profile.enable())
signal.signal(signal.SIGUSR2, lambda *_: (profile.dump_stats(file + "~"), os.rename(file + "~", file)))
runpy.run_module("broker", run_name="__main__")
"""
"""Takes a file name and `python -m broker ...`. Profiles the broker from SIGUSR1 to SIGUSR2, into that file."""


def run(
    folder: Path, *, nodes: int, producers: int, transactions: int, top: int, checkout: Path | None = None
) -> Result:
    """Run `transactions` for the CPU time, and as many again under the profiler. `nodes` is 1 or 3."""
    with under_load(folder, nodes, producers, checkout) as (cluster, clients):
        before_s = sum(node.cpu_s() for node in cluster.nodes.values())
        transact(clients, transactions)
        cpu_s = sum(node.cpu_s() for node in cluster.nodes.values()) - before_s
        _signal(cluster, signal.SIGUSR1)
        transact(clients, transactions)
        _signal(cluster, signal.SIGUSR2)
        calls = sum((_read(folder / f"{number}.profile") for number in cluster.nodes), Counter[str]())
    each = calls.total() / transactions
    result = Result(
        "calls",
        "Python calls per transaction",
        f"Nodes: {nodes}; producers: {producers}; partitions per transaction: {WIDTH}. Over all nodes, a transaction "
        f"takes {each:.0f} calls and {cpu_s / transactions * 1e6:.0f} µs of CPU time.",
    )
    table = Table("", ["function", "calls"])
    table.rows += ([name, count / transactions] for name, count in calls.most_common(top))
    result.tables.append(table)
    if nodes == 1:
        result.targets.append(Target("Python calls per transaction on one node", each, MAX_CALLS, False))
    return result


@contextmanager
def under_load(
    folder: Path, nodes: int, producers: int, checkout: Path | None
) -> Iterator[tuple[Cluster, list[Producer]]]:
    """Start the nodes and warmed-up producers. On three nodes, each transaction writes to all three leaders."""
    if nodes == 1:
        cluster = Cluster({1: SealogProcess(folder / "node", checkout=checkout)})
    else:
        cluster = SealogCluster(folder, nodes, checkout=checkout)
    for number, node in cluster.nodes.items():
        assert isinstance(node, SealogProcess)
        node.program += [sys.executable, "-c", _PROFILED, str(folder / f"{number}.profile")]
    with cluster, ExitStack() as stack:
        numbers, count = sorted(cluster.nodes), sum(BLOCKS)
        coordinators = [numbers[at % nodes] for at in range(producers)]
        names = placement.transactional_ids(cluster, coordinators)
        replicas = placement.assignment(numbers, BLOCKS if nodes > 1 else [count])
        _create_topic(cluster, replicas)
        clients = []
        for at, name in enumerate(names):
            led: dict[str, list[int]] = {}
            for part in range(WIDTH):
                partition = (at + part * count // WIDTH) % count
                led.setdefault(cluster.nodes[replicas[partition][0]].address, []).append(partition)
            producer = Producer(name, cluster.nodes[coordinators[at]].address, TOPIC, led)
            clients.append(stack.enter_context(closing(producer)))
        transact(clients, 4 * producers)
        yield cluster, clients


def _create_topic(cluster: Cluster, replicas: list[list[int]]) -> None:
    """Create `TOPIC`, and wait until every node knows that each partition's first replica leads it."""
    assignments = [{"partition_index": at, "broker_ids": nodes} for at, nodes in enumerate(replicas)]
    topic = {"name": TOPIC, "num_partitions": -1, "replication_factor": -1, "assignments": assignments}
    deadline = time.monotonic() + TIMEOUT_S
    for node in cluster.nodes.values():
        with closing(RawConnection(node.address)) as connection:
            connection.call(ApiKey.CREATE_TOPICS, "create_topics", 7, topics=[topic], timeout=30_000)
            while True:
                (found,) = connection.call(ApiKey.METADATA, "metadata", 9, topics=[{"name": TOPIC}]).topics
                if [one.leader_id for one in found.partitions] == [nodes[0] for nodes in replicas]:
                    break
                if time.monotonic() > deadline:
                    raise TimeoutError(f"the partitions do not have their assigned leaders: {found}")
                time.sleep(0.1)


def _signal(cluster: Cluster, number: int) -> None:
    for node in cluster.nodes.values():
        assert node.process is not None
        node.process.send_signal(number)


def _read(file: Path) -> Counter[str]:
    """Wait for a profile, and return its calls by function."""
    deadline = time.monotonic() + TIMEOUT_S
    while not file.exists() and time.monotonic() < deadline:
        time.sleep(0.05)
    calls: Counter[str] = Counter()
    for (path, _, function), (_, count, *_) in marshal.loads(file.read_bytes()).items():
        calls[f"{'/'.join(Path(path).parts[-2:])}: {function}"] += count
    return calls
