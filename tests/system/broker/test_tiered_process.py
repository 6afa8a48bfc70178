"""Tiered storage in a real broker process, with the default store in its data directory and a stock consumer."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from click.testing import CliRunner
from confluent_kafka import Consumer, Producer, TopicPartition

from broker.cli.main import main
from tests.support.broker_process import BrokerProcess

RECORDS = 400
LOCAL_BYTES = 200_000
SETTINGS = {"remote.storage.enable": "true", "local.retention.bytes": LOCAL_BYTES, "segment.bytes": 1 << 16}
FAST = ["--set", "remote_storage.interval_ms=50", "--set", "retention_check_interval_ms=200"]
FAST += ["--set", "remote_storage.deletion_grace_ms=0"]


def cli(broker: BrokerProcess, *arguments: str) -> str:
    result = CliRunner().invoke(main, [*arguments, "--bootstrap-server", broker.address])
    assert result.exit_code == 0, result.output
    return result.output


def describe(broker: BrokerProcess) -> Any:
    return json.loads(cli(broker, "topic", "describe", "t", "--json"))["partitions"][0]


def until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)


def value(number: int) -> bytes:
    return str(number).encode().ljust(10_000, b".")


def produce(broker: BrokerProcess, numbers: range) -> None:
    producer = Producer({"bootstrap.servers": broker.address, "enable.idempotence": True})
    for number in numbers:
        producer.produce("t", value(number))
        if number % 4 == 3:
            assert producer.flush(120) == 0
    producer.close()
    until(lambda: (describe(broker)["local_start_offset"] or 0) > numbers.stop - 60, "local retention")


def test_a_topic_ten_times_its_local_retention_is_read_from_offset_zero(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with BrokerProcess(data, args=FAST) as broker:
        cli(broker, "topic", "create", "t", *(f"--config={name}={text}" for name, text in SETTINGS.items()))
        produce(broker, range(RECORDS // 2))
        pid = broker.process.pid
        (uploader,) = (
            child
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            if is_uploader(child)
        )
        os.kill(int(uploader), signal.SIGKILL)
        produce(broker, range(RECORDS // 2, RECORDS))
        until(lambda: len(list(data.glob("ranges/*/*.seg"))) < 12, "the deletion of local files")
        broker.sigkill()
        broker.start()

        partition = describe(broker)
        assert (
            0
            == partition["log_start_offset"]
            < partition["local_start_offset"]
            <= partition["uploaded_offset"]
        )
        assert "LOCAL-START" in cli(broker, "topic", "describe", "t").upper()
        consumer = Consumer(
            {"bootstrap.servers": broker.address, "group.id": "g", "enable.auto.commit": False}
        )
        consumer.assign([TopicPartition("t", 0, 0)])
        values: list[bytes] = []
        until(
            lambda: (
                values.extend(one.value() for one in consumer.consume(RECORDS, 0.1)) or len(values) >= RECORDS
            ),
            "all records",
        )
        consumer.close()
        assert values == [value(number) for number in range(RECORDS)]

        cli(broker, "topic", "delete", "t", "--yes")
        until(lambda: not os.listdir(data / "remote" / "topics"), "the deletion of the objects")


def is_uploader(pid: str) -> bool:
    try:
        return b"storage.tiered.worker" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return False  # a compaction worker that has just ended
