"""5: bulk by Kafka's own ProducerPerformance, and by a Java consumer, cached and cold."""

from __future__ import annotations

import itertools
import os
from dataclasses import dataclass
from functools import partial

from bench import perf_tools
from bench.load import JavaLoad
from bench.report import Result, Table, Target, percentile, shown
from bench.setting import KAFKA, KAFKA_TUNED, SEALOG, Samples, Setting, alternate, ratio
from bench.systems.server_process import ServerProcess
from bench.systems.usage import drop_cached

PRODUCER = {"acks": "all", "batch.size": "65536", "linger.ms": "5"}


@dataclass(frozen=True, slots=True)
class Case:
    """One way to send; `megabytes` of values in all, of which a quarter warms up."""

    record_bytes: int
    partitions: int
    transaction_ms: int = 0
    compression: str = "none"

    def __str__(self) -> str:
        size = "1 KB" if self.record_bytes == 1024 else f"{self.record_bytes} bytes"
        parts = [size, f"{self.partitions} partition{'s' * (self.partitions > 1)}"]
        parts += [f"transactions of {self.transaction_ms} ms"] if self.transaction_ms else []
        parts += [self.compression] if self.compression != "none" else []
        return ", ".join(parts)

    def records(self, megabytes: int) -> int:
        """Of small ones half the bytes, which take as long."""
        return megabytes * 1_000_000 // max(self.record_bytes, 200)


_ONE, _TWELVE = (tuple(Case(1024, partitions, ms) for ms in (0, 10, 100)) for partitions in (1, 12))
_OTHERS = ((Case(100, 1),), (Case(100, 12),), (Case(1024, 12, 0, "lz4"),), (Case(1024, 12, 0, "zstd"),))
TINY = {"groups": ((Case(1024, 1), Case(100, 2, 10, "lz4")),), "megabytes": 1, "rounds": 1, "reads": 1}
QUICK = {"groups": (_ONE[:1], _TWELVE[:2], *_OTHERS), "megabytes": 200, "rounds": 1, "reads": 3}
FULL = {"groups": (_ONE, _TWELVE, *_OTHERS), "megabytes": 500, "rounds": 3, "reads": 3}


def run(
    setting: Setting, *, groups: tuple[tuple[Case, ...], ...], megabytes: int, rounds: int, reads: int
) -> Result:
    """The cases of a group are compared with each other, so each round has all of them. The first one's is read."""
    setting = setting.without(KAFKA_TUNED)
    result = Result(
        "bulk",
        "5. Bulk",
        f"{megabytes:,} MB of values per run (of 100 bytes: half), acks=all, batches of 64 KB, linger 5 ms; MB/s, "
        f"median (worst .. best) of {rounds} runs, of {reads} when consuming. Cold: the files were put out of the page "
        "cache before.",
    )
    columns = ["records", *setting.systems, "sealog / Kafka"]
    sent, read = result.tables = [Table("produce", columns), Table("consume", columns)]
    with JavaLoad() as load, setting.running() as running:
        systems = _Systems(load, running, megabytes)
        # Not counted: Kafka's JVM compiles what these make it do.
        alternate(setting.systems, 1, partial(systems.produce, groups[0][:2]))
        for cases in groups:
            plain = cases[0]
            setting.say(f"bulk: {plain}")
            found = alternate(setting.systems, rounds, partial(systems.produce, cases))
            for case in cases:
                _add(result, sent, str(case), {name: [one[case] for one in found[name]] for name in found})
                if case.transaction_ms == 10:
                    kept = percentile([ratio(one[case], one[plain]) for one in found[SEALOG]], 50)
                    result.targets.append(Target(f"what they cost: {case}, %", 100 * (1 - kept), 5.0, False))
            alternate(setting.systems, 1, partial(systems.consume, plain, False))  # makes the JVMs' code
            for how in ("cached", "cold"):
                rates = alternate(setting.systems, reads, partial(systems.consume, plain, how == "cold"))
                _add(result, read, f"{plain}, {how}", rates)
    return result


def _add(result: Result, table: Table, what: str, rates: dict[str, list[float]]) -> None:
    found = {name: Samples.of_rates(taken) for name, taken in rates.items()}
    over = ratio(found[SEALOG].p50, found[KAFKA].p50) if KAFKA in found else None
    table.rows.append([what, *(f"{shown(one.p50)} ({one.spread})" for one in found.values()), over])
    result.raw[f"{table.title}, {what}"] = rates
    if over is not None:
        result.targets.append(Target(f"{table.title}, {what}: sealog / Kafka's default", over, 1.0, True))


class _Systems:
    """Each keeps the topics of its last round only: all of them would fill a disk, and push each other out of the
    page cache. Rates are MB/s."""

    def __init__(self, load: JavaLoad, running: dict[str, ServerProcess], megabytes: int) -> None:
        self._load = load
        self._running = running
        self._megabytes = megabytes
        self._topics: dict[str, dict[Case, str]] = {name: {} for name in running}
        self._numbers = itertools.count()

    def produce(self, cases: tuple[Case, ...], name: str) -> dict[Case, float]:
        while self._topics[name]:
            self._load.ask("delete", self._running[name], topic=self._topics[name].popitem()[1])
        return {case: self._produce(case, name) for case in cases}

    def _produce(self, case: Case, name: str) -> float:
        topic = self._topics[name][case] = f"bulk-{next(self._numbers)}"
        self._load.ask("topic", self._running[name], topic=topic, partitions=case.partitions)
        os.sync()
        return perf_tools.produce(
            self._running[name],
            topic,
            records=case.records(self._megabytes),
            record_bytes=case.record_bytes,
            warmup_records=case.records(self._megabytes) // 4,
            config=PRODUCER | {"compression.type": case.compression},
            transaction_ms=case.transaction_ms,
        )

    def consume(self, case: Case, cold: bool, name: str) -> float:
        if cold:
            drop_cached(self._running[name].data)
        answer = self._load.ask(
            "consume",
            self._running[name],
            topic=self._topics[name][case],
            read=list(range(case.partitions)),
            records=case.records(self._megabytes),
        )
        return float(answer["bytes"]) / 1e6 / float(answer["seconds"])
