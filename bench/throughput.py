"""Measures peak throughput: produce with Apache Kafka's ProducerPerformance, consume with a Java consumer.

Both run in the workload's shared JVM. With a new JVM per run, JIT compilation would take a third of the machine.
"""

from __future__ import annotations

import math
import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from bench.load import JavaLoad, LoadFailed
from bench.systems.server_process import ServerProcess

PRODUCER = ("acks=all", "batch.size=65536", "linger.ms=5")


@dataclass(frozen=True, slots=True)
class Throughput:
    """The result of one run. A megabyte is 10^6 bytes of record values, and CPU times are per megabyte."""

    megabytes_per_s: float
    client_cpu_ms: float
    broker_cpu_ms: float
    """NaN if the system is not a single process."""

    @classmethod
    def of(cls, answer: Mapping[str, Any], megabytes: float, megabytes_per_s: float) -> Throughput:
        client, broker = answer["client_cpu_ms"], answer.get("broker_cpu_ms", math.nan)
        return cls(megabytes_per_s, client / megabytes, broker / megabytes)


def produce(
    load: JavaLoad,
    system: ServerProcess | str,
    topic: str,
    *,
    records: int,
    record_bytes: int = 1024,
    compression: str = "none",
    transaction_ms: int = 0,
    config: Mapping[str, str] | None = None,
) -> Throughput:
    """Produce `records` records and return the throughput of the last three quarters; the first is warm-up.

    Raises:
        LoadFailed: The client failed, or a record was not acknowledged.
    """
    address = system if isinstance(system, str) else system.address
    config = config or {}
    address = config.get("bootstrap.servers", address)
    args = ["--bootstrap-server", address, "--topic", topic, "--throughput", "-1"]
    args += ["--num-records", str(records), "--record-size", str(record_bytes)]
    args += ["--warmup-records", str(records // 4)]
    args += ["--command-property", *PRODUCER, f"compression.type={compression}"]
    if transaction_ms:
        args += ["--transaction-duration-ms", str(transaction_ms), "--transactional-id", f"bulk-{topic}"]
    # In a file, because the tool's options cannot hold a value that contains "=".
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".properties") as file:
        file.writelines(f"{name}={value}\n" for name, value in config.items())
        file.flush()
        answer = load.ask("produce", system, args=[*args, "--command-config", file.name] if config else args)
    # The tool prints "12345 records sent, 987.6 records/sec (0.94 MB/sec), ...", then a "steady state" line.
    printed = answer["printed"]
    rate = re.search(
        rf"^{records} records sent.*\n.*steady state records sent, ([\d.]+) ", printed, re.MULTILINE
    )
    if rate is None:
        raise LoadFailed(
            f"ProducerPerformance did not report {records} records sent to {system}:\n{printed[-2000:]}"
        )
    return Throughput.of(answer, records * record_bytes / 1e6, float(rate[1]) * record_bytes / 1e6)


def consume(
    load: JavaLoad,
    system: ServerProcess,
    topic: str,
    *,
    partitions: int,
    records: int,
    config: Mapping[str, str] | None = None,
) -> Throughput:
    """Read a topic from the start with read_committed and return the throughput. Raises LoadFailed on failure."""
    answer = load.ask(
        "consume", system, topic=topic, read=list(range(partitions)), records=records, config=config or {}
    )
    megabytes = answer["bytes"] / 1e6
    return Throughput.of(answer, megabytes, megabytes / answer["seconds"])
