"""Time from process launch to the first commit, with a large log and many completed transactions.

Generating the full data set takes half an hour. With `--keep DIR` it is generated once, resumed after an
interruption, and reused by later runs.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from pathlib import Path

from bench import throughput
from bench.load import JavaLoad
from bench.report import Cell, Result, Table, percentile
from bench.systems.sealog import SealogProcess
from bench.systems.usage import disk_mib, read_mib, usage

SHORT = "Start to the first commit after 10 GB and 1,000,000 ended transactions."
KEEPS = True
"""This benchmark supports `--keep`."""
TINY = {"megabytes": 1, "transactions": 20, "starts": 1}
QUICK = {"megabytes": 300, "transactions": 20_000, "starts": 5}
FULL = {"megabytes": 10_000, "transactions": 1_000_000, "starts": 9}

TOPIC = "restart"
PLAIN_TOPIC = "plain"
"""No transaction ever writes to it, so no record of outcomes tells a start what it may skip."""
PLAIN_MAX_MB = 500
PARTITIONS = 12
PRODUCERS = 64
PIECE_MB = 1_000
ROUND_S = 20.0


def run(folder: Path, *, megabytes: int, transactions: int, starts: int) -> Result:
    """Compare the restart time of an empty broker with that of filled ones."""
    plain_mb = min(megabytes, PLAIN_MAX_MB)
    result = Result(
        "restart",
        "Restart at full size",
        f"Start time runs from process launch to the first commit of a client that retries continuously; "
        f"seconds, p50 of {starts}. Load: {megabytes:,} MB of 1 KB records in {PARTITIONS} partitions, then "
        f"{transactions:,} transactions by {PRODUCERS} Java producers, of one record of 100 bytes each. "
        f"The last broker has {plain_mb:,} MB in a topic that no transaction has touched. Bytes read include the "
        "interpreter's own files.",
    )
    columns: dict[str, dict[str, Cell]] = {}
    with JavaLoad() as load:
        full = folder / "full"
        _fill(full, load, megabytes, transactions)
        columns["empty"] = _measure(folder / f"empty-{os.getpid()}", load, starts)
        columns["filled"] = _measure(full, load, starts)
        plain = folder / f"plain-{os.getpid()}"
        columns["no transactions"] = _measure(plain, load, starts, plain_mb=plain_mb)
        shutil.rmtree(plain)
    table = Table("", ["", *columns])
    table.rows = [[row, *(column[row] for column in columns.values())] for row in columns["filled"]]
    result.tables.append(table)
    return result


def _fill(data: Path, load: JavaLoad, megabytes: int, transactions: int) -> None:
    """Generate the data set, resuming from the progress file next to `data`."""
    note = data.with_name(f"{data.name}.written.json")
    written = json.loads(note.read_text()) if note.exists() else {"megabytes": 0, "transactions": 0}
    if written["megabytes"] >= megabytes and written["transactions"] >= transactions:
        return

    def add(what: str, count: int) -> None:
        written[what] += count
        note.write_text(json.dumps(written))

    with SealogProcess(data) as broker:
        if not note.exists():
            load.ask("topic", broker, topic=TOPIC, partitions=PARTITIONS)
            add("megabytes", 0)
        while (left := megabytes - written["megabytes"]) > 0:
            piece = min(left, PIECE_MB)
            throughput.produce(load, broker, TOPIC, records=piece * 1_000_000 // 1024)
            add("megabytes", piece)
        while (left := transactions - written["transactions"]) > 0:
            answer = load.ask(
                "concurrent",
                broker,
                topic=TOPIC,
                partitions=PARTITIONS,
                width=1,
                producers=min(PRODUCERS, left),
                seconds=min(ROUND_S, max(0.2, left / 1_000)),
                warmup_s=0,
                record_bytes=100,
            )
            add("transactions", len(answer["txn"]))
        broker.sigterm()


def _measure(data: Path, load: JavaLoad, starts: int, *, plain_mb: int = 0) -> dict[str, Cell]:
    found: dict[str, Cell] = {}
    is_new = not data.exists()
    with SealogProcess(data) as broker:
        if is_new:
            load.ask("topic", broker, topic=TOPIC, partitions=PARTITIONS)
        if plain_mb:
            load.ask("topic", broker, topic=PLAIN_TOPIC, partitions=PARTITIONS)
            throughput.produce(load, broker, PLAIN_TOPIC, records=plain_mb * 1_000_000 // 1024)
        _first_commit(broker, load)  # Keep one-time initialization out of the measurement.
        found["disk space used, MiB"] = disk_mib(data)[0]
        ways = (("a clean stop", broker.sigterm), ("SIGKILL", broker.sigkill))
        for how, stop in ways:
            times, processor, read = [], [], []
            for _ in range(starts):
                stop()
                os.sync()
                began = time.time()
                broker.launch()
                times.append(_first_commit(broker, load) - began)
                assert broker.process is not None
                processor.append(usage(broker.process.pid).cpu_s)
                read.append(read_mib(broker.process.pid))
            found[f"after {how}, s"] = percentile(times, 50)
            found[f"after {how}, fastest and slowest, s"] = f"{min(times):.2f} .. {max(times):.2f}"
            found[f"after {how}, the broker's processor time, s"] = percentile(processor, 50)
            found[f"after {how}, read, MiB"] = percentile(read, 50)
        assert broker.process is not None
        found["resident memory, MiB"] = usage(broker.process.pid).resident_mib
    return found


def _first_commit(broker: SealogProcess, load: JavaLoad) -> float:
    """Return the Unix time, in seconds, at which the first commit was acknowledged."""
    return float(load.ask("first", broker, topic=TOPIC, transaction=True)["at_ms"]) / 1000
