"""Start time, memory, idle CPU, and restart time after a large load."""

from __future__ import annotations

import time
from typing import Any

from bench import throughput
from bench.load import JavaLoad
from bench.report import Cell, Result, Table, Target, percentile, shown
from bench.setting import KAFKA, KAFKA_FLUSH, KAFKA_TUNED, SEALOG, Setting
from bench.systems.server_process import ServerProcess
from bench.systems.usage import idle_cpu_percent, usage

TINY = {"starts": 1, "megabytes": 1, "transactions": 20, "idle_s": 0.2, "restart_kafka": False}
QUICK = {"starts": 1, "megabytes": 300, "transactions": 3_000, "idle_s": 1.0, "restart_kafka": False}
FULL = {"starts": 5, "megabytes": 10_000, "transactions": 1_000_000, "idle_s": 10.0, "restart_kafka": True}

TOPIC = "footprint"
PRODUCERS = 32
PER_ROUND_S = 20.0
KAFKA_PART = 50
"""Kafka gets only 1/50 of the load: no target depends on its loaded results, and the full load is very slow."""


def run(
    setting: Setting, *, starts: int, megabytes: int, transactions: int, idle_s: float, restart_kafka: bool
) -> Result:
    """`restart_kafka` also times Kafka's restarts after the load, which are slow and on which no target depends."""
    result = Result(
        "footprint",
        "Start, memory, restart",
        f"One system at a time. Start time runs from process launch to the first acknowledged record of a client "
        f"that retries continuously; median of {starts} starts, or a single start after SIGKILL. "
        f"Load: {megabytes:,} MB of 1 KB records, and at least "
        f"{transactions:,} ended transactions by {PRODUCERS} producers; Kafka gets 1/{KAFKA_PART} of both.",
    )
    found: dict[str, dict[str, Cell]] = {}
    for name in setting.without(KAFKA_TUNED).without(KAFKA_FLUSH).systems:
        setting.say(f"footprint: {name}")
        part = 1 if name == SEALOG else KAFKA_PART
        with setting.system(name) as system:
            load = setting.client()
            found[name] = _idle(load, system, starts, idle_s)
            found[name] |= _loaded(load, system, megabytes // part or 1, transactions // part)
            if name == SEALOG or restart_kafka:
                found[name] |= _restarts(load, system, starts)
    rows = list(found[SEALOG])
    table = Table("", ["", *found])
    table.rows = [[row, *(column.get(row) for column in found.values())] for row in rows]
    result.tables.append(table)

    def of(name: str, row: str) -> float:
        return float(found[name][row] or 0)

    if KAFKA in found:
        first = "start to first acknowledged record, s"
        text = "Start to the first acknowledged record against Kafka"
        result.targets.append(Target.ratio(text, of(SEALOG, first), of(KAFKA, first), "s", at_most=0.2))
    limits = {
        "resident memory idle, MiB": 60.0,
        "resident memory after load, MiB": 300.0,
        "restart after load to first commit, s": 1.0,
        "restart after SIGKILL to first commit, s": 1.0,
    }
    for row, limit in limits.items():
        detail = f"Kafka: {shown(of(KAFKA, row))}" if row in found.get(KAFKA, ()) else ""
        result.targets.append(Target(row[0].upper() + row[1:], of(SEALOG, row), limit, False, detail))
    return result


def _idle(load: JavaLoad, system: ServerProcess, starts: int, idle_s: float) -> dict[str, Cell]:
    load.ask("topic", system, topic=TOPIC, partitions=12)
    # Keep one-time initialization out of the measurement.
    load.ask("first", system, topic=TOPIC, transaction=True)
    times = [_restart(system, load, transaction=False) for _ in range(starts)]
    time.sleep(min(idle_s, 5))
    return {
        "start to first acknowledged record, s": percentile(times, 50),
        "idle CPU, % of a core": idle_cpu_percent(_pid(system), idle_s),
        "resident memory idle, MiB": usage(_pid(system)).resident_mib,
    }


def _loaded(load: JavaLoad, system: ServerProcess, megabytes: int, transactions: int) -> dict[str, Cell]:
    throughput.produce(load, system, TOPIC, records=megabytes * 1_000_000 // 1024)
    after_load = usage(_pid(system)).resident_mib
    ended = 0
    while ended < transactions:
        answer: dict[str, Any] = load.ask(
            "concurrent",
            system,
            topic=TOPIC,
            partitions=12,
            width=1,
            producers=min(PRODUCERS, transactions),
            seconds=min(PER_ROUND_S, max(0.2, transactions / 2000)),
            warmup_s=0,
            record_bytes=100,
        )
        ended += len(answer["txn"])
    return {
        "resident memory after load, MiB": after_load,
        "ended transactions": ended,
        "resident memory after transactions, MiB": usage(_pid(system)).resident_mib,
    }


def _restarts(load: JavaLoad, system: ServerProcess, starts: int) -> dict[str, Cell]:
    # Measure SIGKILL first, before a clean stop tidies up the state that the load left.
    killed = _restart(system, load, transaction=True, kill=True)
    times = [_restart(system, load, transaction=True) for _ in range(starts)]
    return {
        "restart after load to first commit, s": percentile(times, 50),
        "restart after SIGKILL to first commit, s": killed,
    }


def _pid(system: ServerProcess) -> int:
    assert system.process is not None
    return system.process.pid


def _restart(system: ServerProcess, load: JavaLoad, *, transaction: bool, kill: bool = False) -> float:
    """Restart the system, and return the seconds from launch to the first acknowledged record or commit."""
    if kill:
        system.sigkill()
    else:
        system.sigterm()
    began = time.time()
    system.launch()
    # The client is ready before the broker and retries every few milliseconds.
    answer = load.ask("first", system, topic=TOPIC, transaction=transaction)
    return float(answer["at_ms"]) / 1000 - began
