"""Creation time, idle cost and failover time of a three-node cluster with many topics."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from confluent_kafka.admin import AdminClient, NewTopic

from bench.report import Cell, Result, Table
from bench.systems.admin_clients import ClusterClient
from bench.systems.cluster import SealogCluster
from bench.systems.usage import usage
from wire.admin.cluster import Range
from wire.errors import KafkaError

SHORT = "1,000 and 5,000 topics on three nodes: creation, idle CPU, elections, failover."
TINY = {"topic_counts": (4,), "idle_s": 0.1}
QUICK = {"topic_counts": (1_000,), "idle_s": 40.0}
FULL = {"topic_counts": (0, 1_000, 5_000), "idle_s": 60.0}

PARTITIONS: Final = 3
TOPICS_PER_REQUEST: Final = 100
TIMEOUT_S: Final = 600.0
POLL_S: Final = 0.5


def run(folder: Path, *, topic_counts: Sequence[int], idle_s: float) -> Result:
    """Measure a new cluster for each of `topic_counts`."""
    result = Result(
        "cluster-topics",
        "Many topics on three nodes",
        f"Three nodes with default settings on one machine. Each topic has {PARTITIONS} partitions, and so "
        f"{PARTITIONS} Raft groups with three replicas each. The idle period lasts {idle_s:g} s and begins when all "
        "ranges have leaders and all replicas are in sync. Elections include leadership transfers for balance. "
        "Figures per node are those of the node with the highest value.",
    )
    columns = {
        f"{count:,} topics": _measure(folder / f"topics-{count}", count, idle_s) for count in topic_counts
    }
    table = Table("", ["", *columns])
    names = next(iter(columns.values()))
    table.rows = [[name, *(column[name] for column in columns.values())] for name in names]
    result.tables.append(table)
    return result


def _measure(folder: Path, topics: int, idle_s: float) -> dict[str, Cell]:
    found: dict[str, Cell] = {}
    with SealogCluster(folder) as cluster:
        # Also the metadata group, and one range of coordinator shards per node.
        groups = topics * PARTITIONS + 1 + len(cluster.nodes)
        controller = cluster.leader()[0]

        def wait_until_all(condition: Callable[[Range], bool]) -> Sequence[Range]:
            return _wait_for_ranges(
                cluster, controller, lambda ranges: len(ranges) == groups and all(map(condition, ranges))
            )

        def is_healthy(one: Range) -> bool:
            return one.leader >= 0 and len(one.replicas) == len(cluster.nodes) and not one.out_of_sync

        _wait_for_ranges(cluster, controller, lambda ranges: bool(ranges) and is_healthy(ranges[0]))
        began = time.monotonic()
        _create(cluster.address, topics)
        created = wait_until_all(is_healthy)
        found["creation, until all ranges have leaders, s"] = time.monotonic() - began

        pids = [node.process.pid for node in cluster.nodes.values() if node.process is not None]
        before = [usage(pid) for pid in pids]
        found["CPU per node until then, s"] = max(one.cpu_s for one in before)
        began = time.monotonic()
        time.sleep(idle_s)
        after, elapsed_s = [usage(pid) for pid in pids], time.monotonic() - began
        found["idle CPU per node, % of a core"] = max(
            100 * (end.cpu_s - start.cpu_s) / elapsed_s for start, end in zip(before, after, strict=True)
        )
        found["elections while idle"] = _terms(wait_until_all(is_healthy)) - _terms(created)
        found["resident memory per node, MiB"] = max(one.resident_mib for one in after)
        found["open files per node"] = max(one.files for one in after)

        victim = next(node for node in cluster.nodes if node != controller)
        began = time.monotonic()
        cluster.nodes[victim].sigkill()
        wait_until_all(lambda one: one.leader not in (-1, victim))
        found["SIGKILL of a node, until all ranges have leaders, s"] = time.monotonic() - began
        wait_until_all(lambda one: victim in one.out_of_sync)
        began = time.monotonic()
        cluster.nodes[victim].start()
        wait_until_all(is_healthy)
        found["its restart, until all replicas are in sync, s"] = time.monotonic() - began
    return found


def _create(address: str, topics: int) -> None:
    admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
    for first in range(0, topics, TOPICS_PER_REQUEST):
        numbers = range(first, min(first + TOPICS_PER_REQUEST, topics))
        wanted = [NewTopic(f"topic-{number:05}", PARTITIONS, 3) for number in numbers]
        for done in admin.create_topics(wanted, request_timeout=TIMEOUT_S).values():
            done.result()


def _terms(ranges: Sequence[Range]) -> int:
    return sum(one.epoch for one in ranges)


def _wait_for_ranges(
    cluster: SealogCluster, node: int, condition: Callable[[Sequence[Range]], bool]
) -> Sequence[Range]:
    """Ask `node` for the status of all Raft groups until it meets `condition`. Raises TimeoutError."""
    deadline = time.monotonic() + TIMEOUT_S
    problem = "the ranges have not reached the expected state"
    while time.monotonic() < deadline:
        asked = time.monotonic()
        try:
            with ClusterClient(cluster.nodes[node].address, timeout_s=30) as client:
                ranges = client.status().ranges
        except (OSError, KafkaError) as error:
            problem = str(error)
        else:
            if condition(ranges):
                return ranges
        # Listing thousands of ranges is work for the node, and must not take most of its time.
        time.sleep(POLL_S + 3 * (time.monotonic() - asked))
    raise TimeoutError(f"{problem}\n{cluster.logs()}")
