"""Bulk throughput of Kafka's ProducerPerformance, and of a Java consumer with a warm and a cold cache."""

from __future__ import annotations

import itertools
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial

from bench import throughput
from bench.load import JavaLoad
from bench.report import Result, Table, Target, percentile, shown
from bench.setting import KAFKA, KAFKA_FLUSH, KAFKA_TUNED, SEALOG, Samples, Setting, alternate, ratio
from bench.systems.server_process import ServerProcess
from bench.systems.usage import drop_cached
from bench.throughput import Throughput


@dataclass(frozen=True, slots=True)
class Case:
    """One producer configuration. `transaction_ms` is the duration of each transaction, or 0 for none."""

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
        """Return the record count of a run. Small records count as 200 bytes, so that runs take similar times."""
        return megabytes * 1_000_000 // max(self.record_bytes, 200)

    def produce(self, load: JavaLoad, system: ServerProcess, topic: str, megabytes: int) -> Throughput:
        return throughput.produce(
            load,
            system,
            topic,
            records=self.records(megabytes),
            record_bytes=self.record_bytes,
            compression=self.compression,
            transaction_ms=self.transaction_ms,
        )

    def consume(self, load: JavaLoad, system: ServerProcess, topic: str, megabytes: int) -> Throughput:
        return throughput.consume(
            load, system, topic, partitions=self.partitions, records=self.records(megabytes)
        )


_ONE, _TWELVE = (tuple(Case(1024, partitions, ms) for ms in (0, 10, 100)) for partitions in (1, 12))
_OTHERS = ((Case(100, 1),), (Case(100, 12),), (Case(1024, 12, 0, "lz4"),), (Case(1024, 12, 0, "zstd"),))
TINY = {"groups": ((Case(1024, 1), Case(100, 2, 10, "lz4")),), "megabytes": 1, "rounds": 1, "reads": 1}
QUICK = {"groups": (_ONE[:1], _TWELVE[:1], *_OTHERS[:2]), "megabytes": 80, "rounds": 3, "reads": 3}
FULL = {"groups": (_ONE, _TWELVE, *_OTHERS), "megabytes": 200, "rounds": 3, "reads": 3}


def run(
    setting: Setting, *, groups: tuple[tuple[Case, ...], ...], megabytes: int, rounds: int, reads: int
) -> Result:
    """Measure each group of cases. Every round runs all cases of a group; only the first case is also consumed."""
    setting = setting.without(KAFKA_TUNED)
    result = Result(
        "bulk",
        "Bulk",
        f"{megabytes:,} MB of values per run (half that for 100-byte records, and half again for Kafka with flush), "
        "acks=all, 64 KB batches, linger 5 ms. "
        f"Rates are in MB/s: median (worst .. best) of {rounds} produce runs or {reads} consume runs. Cold runs start "
        "with the files evicted from the page cache. CPU is in milliseconds per megabyte; the client's is measured "
        "against sealog.",
    )
    readers = setting.without(KAFKA_FLUSH).systems  # Flushes make no difference to reads.
    sent, read = result.tables = [_table("produce", setting.systems), _table("consume", readers)]
    systems = _Systems(setting.client(), setting.warm(), megabytes)
    compared: dict[tuple[str, str], list[Target]] = {}

    def compare(what: str, case: Case, rates: dict[str, float], other: str, least: float) -> None:
        if other in rates and case.compression == "none" and not case.transaction_ms:
            text = f"{what.capitalize()}, {case}: MB/s against {other.replace(', flush', ' with flush')}"
            target = Target.ratio(
                text, rates[SEALOG], rates[other], "MB/s", at_least=least, is_headline=False
            )
            compared.setdefault((what, other), []).append(target)

    for number, cases in enumerate(groups):
        plain = cases[0]
        setting.say(f"bulk: {plain}")
        # The JIT compilers need a warm-up only for code that earlier groups have not run.
        is_new = number == 0 or plain.compression != "none"
        alternate(setting.systems, int(is_new), partial(systems.produce, cases[:2]))
        found = alternate(setting.systems, rounds, partial(systems.produce, cases))
        for case in cases:
            rates = _add(
                result, sent, str(case), {name: [one[case] for one in found[name]] for name in found}
            )
            compare("produce", case, rates, KAFKA, 0.9)
            compare("produce", case, rates, KAFKA_FLUSH, 2)
        alternate(readers, 3 if is_new else 1, partial(systems.consume, plain, False))
        for how in ("cached", "cold"):
            runs = alternate(readers, reads, partial(systems.consume, plain, how == "cold"))
            compare(f"consume {how}", plain, _add(result, read, f"{plain}, {how}", runs), KAFKA, 1)
    for targets in compared.values():
        worst = min(targets, key=lambda target: target.value)
        worst.is_headline = True
        worst.text += f" (the worst of {len(targets)} cases)"
        result.targets += targets
    return result


def _table(title: str, systems: Sequence[str]) -> Table:
    return Table(
        title, ["records", *systems, "sealog / Kafka", *(f"CPU, {one}" for one in ("client", *systems))]
    )


def _add(result: Result, table: Table, what: str, runs: dict[str, list[Throughput]]) -> dict[str, float]:
    """Add a row, and return each system's median rate."""
    found = {name: Samples.of_rates(one.megabytes_per_s for one in taken) for name, taken in runs.items()}
    over = ratio(found[SEALOG].p50, found[KAFKA].p50) if KAFKA in found else None
    rates = [f"{shown(one.p50)} ({one.spread})" for one in found.values()]
    client = percentile([one.client_cpu_ms for one in runs[SEALOG]], 50)
    brokers = [percentile([one.broker_cpu_ms for one in taken], 50) for taken in runs.values()]
    table.rows.append([what, *rates, over, client, *brokers])
    result.raw[f"{table.title}, {what}"] = {name: list(map(asdict, taken)) for name, taken in runs.items()}
    return {name: one.p50 for name, one in found.items()}


class _Systems:
    """The running systems. Each keeps only its last round's topics, to save disk space and page cache."""

    def __init__(self, load: JavaLoad, running: Mapping[str, ServerProcess], megabytes: int) -> None:
        self._load = load
        self._running = running
        self._megabytes = megabytes
        self._topics: dict[str, dict[Case, str]] = {name: {} for name in running}
        self._numbers = itertools.count()

    def produce(self, cases: tuple[Case, ...], name: str) -> dict[Case, Throughput]:
        while self._topics[name]:
            self._load.ask("delete", self._running[name], topic=self._topics[name].popitem()[1])
        return {case: self._produce(case, name) for case in cases}

    def _produce(self, case: Case, name: str) -> Throughput:
        topic = self._topics[name][case] = f"bulk-{next(self._numbers)}"
        self._load.ask("topic", self._running[name], topic=topic, partitions=case.partitions)
        os.sync()
        megabytes = -(-self._megabytes // 2) if name == KAFKA_FLUSH else self._megabytes
        return case.produce(self._load, self._running[name], topic, megabytes)

    def consume(self, case: Case, cold: bool, name: str) -> Throughput:
        if cold:
            drop_cached(self._running[name].data)
        return case.consume(self._load, self._running[name], self._topics[name][case], self._megabytes)
