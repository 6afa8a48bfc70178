"""Workloads 1 and 2: transaction latency over 1, 10 and 50 partitions, compared with non-transactional writes.

Both are measured on the plain disk and with delayed flushes.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product

from bench.load import JavaLoad
from bench.report import Plot, Result, Table, Target
from bench.setting import KAFKA, KAFKA_FLUSH, KAFKA_TUNED, SEALOG, Samples, Setting, ratio
from bench.workloads.turns import PLAIN, RESTED, TXN, measure, warm_up

DELAY_MS = 5.0
TINY = {"widths": (1, 2), "seconds": 0.02, "warmup_s": 0.1, "rounds": 1}
QUICK = {"widths": (1, 50), "seconds": 0.5, "warmup_s": 8.0, "rounds": 3}
FULL = {"widths": (1, 10, 50), "seconds": 1.0, "warmup_s": 30.0, "rounds": 5}

Found = dict[tuple[str, int, str], Samples]


def run(setting: Setting, *, widths: tuple[int, ...], seconds: float, warmup_s: float, rounds: int) -> Result:
    result = Result(
        "latency",
        "1 and 2. Transaction latency and overhead",
        f"One producer: begin, one 1 KB record to each partition, commit, back to back; milliseconds, {rounds} rounds "
        f"of {seconds:g} s. Spread: the range of the rounds' medians. Plain: p50 of the same records from an "
        "idempotent producer. Rested: p50 with a plain write between transactions, which gives Kafka time to write "
        "its markers. CPU: processor time per transaction.",
    )
    for delay_ms, those in ((0.0, setting), (DELAY_MS, setting.without(KAFKA_TUNED))):
        title = f"every flush delayed by {delay_ms:g} ms" if delay_ms else "no added flush delay"
        setting.say(f"latency: {title}")
        with JavaLoad() as load, those.running(flush_delay_ms=delay_ms) as systems:
            warm_up(load, systems, warmup_s)
            shapes = list(product(widths, (RESTED, PLAIN, TXN)))
            found = measure(load, systems, shapes, seconds=seconds, rounds=rounds)
        result.tables.append(_table(title, found, those.systems, widths))
        series = {name: [(width, found[name, width, TXN].p50) for width in widths] for name in systems}
        result.plots.append(Plot(f"begin..commit, {title}", "partitions", "p50, ms", series, log_y=True))
        result.raw[title] = {", ".join(map(str, what)): one.rounds for what, one in found.items()}
        result.targets += _delayed(found, widths) if delay_ms else _bare(found, widths)
        for width in widths:
            text = f"{title}, {width} partitions: transaction / plain"
            result.targets.append(
                Target(text, _price(found, SEALOG, width), 1.25 if delay_ms else 2.0, False)
            )
    return result


def _price(found: Found, name: str, width: int) -> float:
    return ratio(found[name, width, TXN].p50, found[name, width, PLAIN].p50)


def _table(title: str, found: Found, systems: Sequence[str], widths: tuple[int, ...]) -> Table:
    columns = ["system", "partitions", "turns", "p50", "p99", "spread", "x sealog"]
    table = Table(title, [*columns, "plain", "p50 / plain", "rested", "CPU, client", "CPU, broker"])
    for width, name in product(widths, systems):
        txn, plain, rested = (found[name, width, mode] for mode in (TXN, PLAIN, RESTED))
        times = [txn.count, txn.p50, txn.p99, txn.spread, ratio(txn.p50, found[SEALOG, width, TXN].p50)]
        beside = [plain.p50, _price(found, name, width), rested.p50, txn.client_cpu_ms, txn.broker_cpu_ms]
        table.rows.append([name, width, *times, *beside])
    return table


def _delayed(found: Found, widths: tuple[int, ...]) -> list[Target]:
    few, many = found[SEALOG, widths[0], TXN].p50, found[SEALOG, widths[-1], TXN].p50
    return [
        Target(f"delayed: p50 at {widths[-1]} partitions / at {widths[0]}", ratio(many, few), 1.15, False),
        Target(f"delayed: p50 at {widths[-1]} partitions / the delay", many / DELAY_MS, 1.5, False),
    ]


def _bare(found: Found, widths: tuple[int, ...]) -> list[Target]:
    return [
        Target(
            f"{width} partitions: p50 of {system} / sealog",
            ratio(found[system, width, TXN].p50, found[SEALOG, width, TXN].p50),
            limit,
            True,
        )
        for width in (widths[0], widths[-1])
        for system, limit in ((KAFKA_FLUSH, 10.0), (KAFKA, 4.0))
        if (system, width, TXN) in found
    ]
