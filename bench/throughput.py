"""Records as fast as they go: in by Apache Kafka's ProducerPerformance, out by a Java consumer.

Both run in the workload's one JVM. In a new one for each run a third of the machine would go to its compilers.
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
    """Of one run. A megabyte is 10^6 bytes of values; processor times are for each of them."""

    megabytes_per_s: float
    client_cpu_ms: float
    broker_cpu_ms: float
    """NaN where the system is not one process."""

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
    """The rate is that of the last three quarters. Raises LoadFailed, also where a record was not acknowledged."""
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
    # "12345 records sent, 987.6 records/sec (0.94 MB/sec), ...", and last the same of "steady state records".
    printed = answer["printed"]
    rate = re.search(
        rf"^{records} records sent.*\n.*steady state records sent, ([\d.]+) ", printed, re.MULTILINE
    )
    if rate is None:
        raise LoadFailed(
            f"ProducerPerformance does not say that it sent {records} records to {system}:\n{printed[-2000:]}"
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
    """From the beginning, read_committed. Raises LoadFailed."""
    answer = load.ask(
        "consume", system, topic=topic, read=list(range(partitions)), records=records, config=config or {}
    )
    megabytes = answer["bytes"] / 1e6
    return Throughput.of(answer, megabytes, megabytes / answer["seconds"])
