"""Transactions and bulk throughput on three-node clusters on this machine."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from bench import placement, throughput
from bench.load import JavaLoad, LoadFailed
from bench.report import Result, Table, Target, percentile
from bench.setting import KAFKA, SEALOG, Samples, Setting, alternate, ratio
from bench.systems.cluster import Cluster, KafkaCluster, SealogCluster
from bench.systems.kafka import QUICK_COMPILER_ONLY

TINY = {"producers": (2,), "seconds": 0.3, "warmup_s": 0.1, "megabytes": 1, "rounds": 1}
QUICK = {
    "producers": (16,),
    "seconds": 2.0,
    "warmup_s": 20.0,
    "megabytes": 0,
    "rounds": 2,
    "optimizing": False,
}
WARM = {"producers": (16,), "seconds": 3.0, "warmup_s": 300.0, "megabytes": 0, "rounds": 3}
FULL = {"producers": (1, 16), "seconds": 4.0, "warmup_s": 300.0, "megabytes": 150, "rounds": 3}

SINGLE = "sealog, single broker"
TOPIC = "txn"
WIDTH = 4
BLOCKS = [20, 20, 24]
"""How many adjacent partitions each node leads."""
SPREADS = {"one leader": False, "three leaders": True}


@dataclass(frozen=True, slots=True)
class Placed:
    """A running cluster, the leader of each partition of `TOPIC`, and the transactional ids and their coordinators."""

    cluster: Cluster
    leaders: list[int]
    ids: list[str]
    coordinators: list[int]


def run(
    setting: Setting,
    *,
    producers: tuple[int, ...],
    seconds: float,
    warmup_s: float,
    megabytes: int,
    rounds: int,
    optimizing: bool = True,
) -> Result:
    """Measure both clusters, and a single sealog broker.

    Args:
        megabytes: The size of a bulk run, or 0 for none.
        optimizing: Whether Kafka uses the JVM's optimizing compiler. Three nodes on a small machine need minutes to
            gain from it, and until then it takes CPU time from them.
    """
    result = Result(
        "cluster",
        "Three nodes",
        "Three nodes of each system on this machine, with replication factor 3. sealog responds once a majority has "
        "flushed. Kafka (min.insync.replicas=2) responds once all in-sync replicas have the data in memory. Placement "
        "is fixed: each node leads one block of adjacent partitions, and the producers are spread evenly over the "
        f"nodes as coordinators. A transaction writes a 1 KB record to each of {WIDTH} partitions, which "
        f"have one leader or three. Rates are medians of {rounds} rounds of {seconds:g} s. Latencies and CPU time per "
        "transaction, over all nodes, are in milliseconds. Kafka's JIT compiler threads have their own column.",
    )
    table = Table(
        "transactions",
        ["system", "producers", "partitions on", "transactions/s", "p50", "p99", "CPU", "CPU, JIT"],
    )
    result.tables.append(table)
    load = setting.client()
    env = {} if optimizing else {"JDK_JAVA_OPTIONS": QUICK_COMPILER_ONLY}
    makers: dict[str, Callable[[Path], Cluster]] = {
        SEALOG: SealogCluster,
        KAFKA: partial(KafkaCluster, env=env),
    }
    if KAFKA in setting.systems and not optimizing:
        result.notes.append(
            f"The Kafka nodes ran with `{QUICK_COMPILER_ONLY}`, because the optimizing compiler would not finish in a "
            "run this short. Nodes that have run for many minutes with it are faster, so the ratios to Kafka flatter "
            "sealog."
        )
    with ExitStack() as stack:
        placed = {}
        for name in (name for name in makers if name in setting.systems):
            setting.say(f"cluster: warming up {name}")
            with setting.warming_up():
                cluster = stack.enter_context(makers[name](setting.new_folder(name)))
                placed[name] = place(load, cluster, max(producers))
                length = warmup_s if name == KAFKA else warmup_s / 15
                transact(result, load, placed[name], producers=max(producers), spread=True, seconds=length)
        single = Cluster({1: stack.enter_context(setting.system(SEALOG))})
        load.ask("topic", single, topic=TOPIC, partitions=sum(BLOCKS))
        systems = placed | {SINGLE: Placed(single, [], [], [])}

        def measure(count: int, spread: bool, name: str) -> dict[str, Any]:
            return transact(result, load, systems[name], producers=count, spread=spread, seconds=seconds)

        for count, (where, spread) in product(producers, SPREADS.items()):
            setting.say(f"cluster: {count} producers, {where}")
            found = alternate(list(systems), rounds, partial(measure, count, spread))
            rates = {name: percentile([one["per_second"] for one in found[name]], 50) for name in found}
            times = {name: Samples.of_times(found[name], "txn") for name in found}
            table.rows += [
                [name, count, where, rates[name], ms.p50, ms.p99, ms.broker_cpu_ms, ms.jit_cpu_ms]
                for name, ms in times.items()
            ]
            if count == max(producers):
                result.targets += _targets(f"Three nodes, {count} producers, {where}", rates, times)
        for name, one in placed.items():
            if load.ask("describe", one.cluster, topic=TOPIC)["leaders"] != one.leaders:
                result.notes.append(f"The leaders of {name} moved during the run.")
            if placement.coordinators(one.cluster, one.ids) != one.coordinators:
                result.notes.append(f"The coordinators of {name} moved during the run.")
        if megabytes:
            result.tables.append(_bulk(load, placed, megabytes, rounds))
    return result


def place(load: JavaLoad, cluster: Cluster, producers: int) -> Placed:
    """Create `TOPIC` and choose transactional ids, so that each node leads and coordinates an equal share."""
    nodes = sorted(cluster.nodes)
    coordinators = [nodes[number % len(nodes)] for number in range(producers)]
    ids = placement.transactional_ids(cluster, coordinators)
    replicas = placement.assignment(nodes, BLOCKS)
    load.ask("topic", cluster, topic=TOPIC, partitions=len(replicas), assignment=replicas)
    return Placed(cluster, [one[0] for one in replicas], ids, coordinators)


def transact(
    result: Result, load: JavaLoad, placed: Placed, *, seconds: float, **values: Any
) -> dict[str, Any]:
    """Run transactions. A failed run is noted and repeated once: with few cores, a stalled leader can be deposed."""
    values |= {"topic": TOPIC, "partitions": sum(BLOCKS), "width": WIDTH, "ids": placed.ids}
    ask = partial(
        load.ask, "concurrent", placed.cluster, seconds=seconds, warmup_s=min(seconds / 4, 1), **values
    )
    try:
        return ask()
    except LoadFailed as error:
        what = str(error).split("\n")[0]
        result.notes.append(f"{type(placed.cluster).__name__}: a run failed and was repeated: {what}")
        result.raw[f"failed {len(result.raw)}"] = f"{error}\n{placed.cluster.logs()}"
    return ask()


def _targets(what: str, rates: dict[str, float], times: dict[str, Samples]) -> list[Target]:
    cpu = times[SEALOG].broker_cpu_ms, times[SINGLE].broker_cpu_ms
    targets = [
        Target.ratio(f"{what}: CPU per transaction against a single sealog broker", *cpu, "ms", at_most=6)
    ]
    if KAFKA in rates:
        text = f"{what}: transactions per second against three Kafka nodes"
        targets.insert(0, Target.ratio(text, rates[SEALOG], rates[KAFKA], "/s", at_least=6))
    return targets


def _bulk(load: JavaLoad, placed: dict[str, Placed], megabytes: int, rounds: int) -> Table:
    def produce(name: str) -> float:
        address = placed[name].cluster.address
        return throughput.produce(load, address, TOPIC, records=megabytes * 1_000_000 // 1024).megabytes_per_s

    rates = {name: percentile(taken, 50) for name, taken in alternate(list(placed), rounds, produce).items()}
    over = ratio(rates[SEALOG], rates[KAFKA]) if KAFKA in rates else None
    return Table(f"produce {megabytes:,} MB, MB/s", [*rates, "sealog / Kafka"], [[*rates.values(), over]])
