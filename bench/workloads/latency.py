"""Transaction latency over 1, 10 and 50 partitions, compared with non-transactional writes.

Both are measured on the plain disk and with delayed flushes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import product

from bench.report import Plot, Result, Table, Target
from bench.setting import KAFKA, KAFKA_TUNED, SEALOG, Samples, Setting, ratio
from bench.workloads.turns import PLAIN, RESTED, TXN, measure, warm_up

DELAY_MS = 5.0
TINY = {"widths": (1, 2), "seconds": 0.02, "delayed_kafka_warmup_s": 0, "rounds": 1}
QUICK = {"widths": (1, 50), "seconds": 0.35, "delayed_kafka_warmup_s": 0, "rounds": 3}
FULL = {"widths": (1, 10, 50), "seconds": 0.5, "delayed_kafka_warmup_s": 20.0, "rounds": 5}

Found = dict[tuple[str, int, str], Samples]


def run(
    setting: Setting, *, widths: tuple[int, ...], seconds: float, delayed_kafka_warmup_s: float, rounds: int
) -> Result:
    """Delayed flushes need brokers of their own. If `delayed_kafka_warmup_s` is 0, only sealog gets one."""
    result = Result(
        "latency",
        "Transaction latency and overhead",
        f"One producer: begin, one 1 KB record to each partition, commit, back to back; milliseconds, {rounds} rounds "
        f"of {seconds:g} s. Spread: the range of the rounds' medians. Plain: p50 of the same records from an "
        "idempotent producer. Rested: p50 with a plain write between transactions, which gives Kafka time to write "
        "its markers. CPU: processor time per transaction.",
    )
    load = setting.client()
    shapes = list(product(widths, (RESTED, PLAIN, TXN)))
    few, many = widths[0], widths[-1]

    found = measure(load, setting.warm(), shapes, seconds=seconds, rounds=rounds)
    _add(result, "no added flush delay", found, setting.systems, widths)
    if KAFKA in setting.systems:
        p50s = found[SEALOG, many, TXN].p50, found[KAFKA, many, TXN].p50
        text = f"One producer, {many} partitions: transaction p50 against Kafka"
        result.targets.append(Target.ratio(text, *p50s, "ms", at_most=1))

    setting.say("latency: delayed flushes")
    those = setting.without(KAFKA_TUNED) if delayed_kafka_warmup_s else replace(setting, systems=[SEALOG])
    with those.running(flush_delay_ms=DELAY_MS) as systems:
        warm_up(load, systems, delayed_kafka_warmup_s or seconds)
        found = measure(load, systems, shapes, seconds=seconds, rounds=rounds)
    _add(result, f"every flush delayed by {DELAY_MS:g} ms", found, those.systems, widths)
    text = f"Flushes delayed by {DELAY_MS:g} ms: transaction p50 at {many} partitions against {few}"
    p50s = found[SEALOG, many, TXN].p50, found[SEALOG, few, TXN].p50
    result.targets.append(Target.ratio(text, *p50s, "ms", at_most=1.15))
    return result


def _add(result: Result, title: str, found: Found, systems: Sequence[str], widths: tuple[int, ...]) -> None:
    result.tables.append(_table(title, found, systems, widths))
    series = {name: [(float(width), found[name, width, TXN].p50) for width in widths] for name in systems}
    result.plots.append(
        Plot(f"transaction latency, {title}", "partitions", "p50, ms", series, log_y=len(systems) > 1)
    )
    result.raw[title] = {", ".join(map(str, what)): one.rounds for what, one in found.items()}


def _price(found: Found, name: str, width: int) -> float:
    return ratio(found[name, width, TXN].p50, found[name, width, PLAIN].p50)


def _table(title: str, found: Found, systems: Sequence[str], widths: tuple[int, ...]) -> Table:
    columns = ["system", "partitions", "transactions", "p50", "p99", "spread", "x sealog"]
    table = Table(title, [*columns, "plain", "p50 / plain", "rested", "CPU, client", "CPU, broker"])
    for width, name in product(widths, systems):
        txn, plain, rested = (found[name, width, mode] for mode in (TXN, PLAIN, RESTED))
        times = [txn.count, txn.p50, txn.p99, txn.spread, ratio(txn.p50, found[SEALOG, width, TXN].p50)]
        beside = [plain.p50, _price(found, name, width), rested.p50, txn.client_cpu_ms, txn.broker_cpu_ms]
        table.rows.append([name, width, *times, *beside])
    return table
