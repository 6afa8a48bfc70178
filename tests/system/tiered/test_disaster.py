"""Exactly-once applications stay exactly once when their cluster is destroyed and restored from a scheduled backup.

Two stages of librdkafka copy `input` to `middle` and on to `output`. Kafka Streams counts the words of `input`, through
a repartition topic that it purges, with a state store whose changelog is compacted.
"""

from __future__ import annotations

import json
import random
import shutil
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

from bench.systems.minio import MinioProcess
from storage.tiered.backups import list_backups, load
from storage.tiered.replay import ranges_of
from storage.tiered.store import ObjectStore
from tests.support.campaigns import campaign_seed, campaign_size
from tests.support.jvm.streams_app import CountWords
from tests.system.tiered import copy_stage
from tests.system.tiered.deployment import PARTITIONS, TIMEOUT_S, Deployment, wait_until

TOPICS = ("input", "middle", "output", "counts")
WORDS = [b"word %d" % number for number in range(9)]
SETTINGS = {
    "backup.interval_ms": 1_000,
    "backup.keep": 2,
    "remote_storage.interval_ms": 500,
    "segment_ms": 2_000,
    "compaction_interval_ms": 1_000,
}


@contextmanager
def applications(deployment: Deployment, state: Path) -> Iterator[Callable[[], None]]:
    """Run all applications, and yield a function that checks that they are alive."""
    with ExitStack() as stack:
        streams = stack.enter_context(CountWords(deployment.address, "words", "input", "counts", state))
        stages = []
        for topics in ("input", "middle"), ("middle", "output"):
            command = [sys.executable, "-P", copy_stage.__file__, deployment.address, *topics]
            stages.append(stack.enter_context(subprocess.Popen(command)))
            stack.callback(stages[-1].kill)

        def check_alive() -> None:
            streams.check_alive()
            assert [stage.poll() for stage in stages] == [None, None]

        yield check_alive


class Reader:
    """Collects the committed (key, value) pairs of all topics."""

    def __init__(self, deployment: Deployment) -> None:
        self.records: defaultdict[str, list[tuple[bytes, bytes]]] = defaultdict(list)
        self.has_reached_end: set[tuple[str, int]] = set()
        settings = {
            "group.id": "unused",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "log_level": 0,
        }
        self._consumer = Consumer({"bootstrap.servers": deployment.address, **settings})
        self._consumer.assign(
            [TopicPartition(topic, index, 0) for topic in TOPICS for index in range(PARTITIONS)]
        )
        self.close = self._consumer.close

    def poll(self) -> None:
        for message in self._consumer.consume(10_000, 0.01):
            if message.error() is None:
                self.records[message.topic()].append((message.key(), message.value()))
            else:
                assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
                self.has_reached_end.add((message.topic(), message.partition()))


def run_until_destroyed(old: Deployment, state: Path, rng: random.Random) -> dict[bytes, float]:
    """Return when each input key was acknowledged, in milliseconds since the epoch."""
    acknowledged_ms: dict[bytes, float] = {}
    producer, keys = (
        Producer({"bootstrap.servers": old.address, "enable.idempotence": True, "log_level": 0}),
        count(),
    )

    def delivered(error: KafkaError | None, message: Message) -> None:
        if error is None:
            acknowledged_ms[message.key()] = time.time() * 1000

    def write_until(what: str, condition: Callable[[], object], records_per_step: int = 5) -> None:
        def step() -> object:
            check_alive()
            for _ in range(records_per_step):
                producer.produce("input", rng.choice(WORDS), b"%d" % next(keys), on_delivery=delivered)
            producer.poll(0)
            return condition()

        wait_until(what, step)

    with applications(old, state) as check_alive:
        write_until("there is input", lambda: acknowledged_ms)
        with closing(Reader(old)) as reader:
            write_until(
                "all applications have output",
                lambda: reader.poll() or (reader.records["output"] and reader.records["counts"]),
                records_per_step=0,
            )
        after_ms = time.time() * 1000 + rng.uniform(1_000, 5_000)
        write_until("the applications have worked for a while", lambda: time.time() * 1000 > after_ms)
        write_until(
            "a later backup exists", lambda: any(one.started_ms > after_ms for one in list_backups(old.store))
        )
        end = time.monotonic() + rng.uniform(0, 2)
        write_until("the disaster strikes", lambda: time.monotonic() > end)
        old.kill()
    producer.purge(blocking=False)
    producer.poll(0)
    return acknowledged_ms


def has_no_lag(deployment: Deployment) -> bool:
    return [group["lag"] for group in json.loads(deployment.sealog("group", "list", "--json"))] == [0, 0, 0]


def excluded_stretches(store: ObjectStore, backup: dict[str, Any]) -> int:
    """Count the stretches of records that a backup leaves out because their transactions were not committed."""
    topics = load(store, backup["cluster_id"], backup["id"]).topics
    ranges = (one for topic in topics for one in ranges_of(store, topic))
    return sum(len(partition.excluded) for one in ranges for partition in one.partitions)


@pytest.mark.soak
@pytest.mark.parametrize("run", range(campaign_size("SEALOG_DISASTER_RUNS", 1, soak=1)))
def test_applications_are_exactly_once_across_the_loss_of_their_cluster(
    run: int, minio: MinioProcess, tmp_path: Path
) -> None:
    seed = campaign_seed("SEALOG_DISASTER_SEED") + run
    print(f"SEALOG_DISASTER_SEED={seed}")
    rng = random.Random(seed)
    with Deployment(tmp_path / "old", 3, minio, settings=SETTINGS) as old:
        for topic in TOPICS:
            old.create(topic, remote_storage_enable=str(topic == "input").lower(), local_retention_bytes="0")
        acknowledged_ms = run_until_destroyed(old, tmp_path / "old" / "state", rng)
    shutil.rmtree(tmp_path / "old")

    with Deployment(
        tmp_path / "new", 3, minio, old.url, settings=SETTINGS | {"backup.interval_ms": 0}
    ) as new:
        backup = json.loads(new.sealog("restore", "--yes", "--json"))["backup"]
        # Each count has to continue from the restored state.
        producer = Producer({"bootstrap.servers": new.address, "enable.idempotence": True})
        for number, word in enumerate(WORDS * PARTITIONS):
            producer.produce("input", word, b"last %d" % number, partition=number // len(WORDS))
        assert producer.flush(TIMEOUT_S) == 0
        with applications(new, tmp_path / "new" / "state") as check_alive, closing(Reader(new)) as reader:
            records = reader.records

            def has_caught_up() -> bool:
                check_alive()
                reader.poll()
                has_input = len(reader.has_reached_end) == len(TOPICS) * PARTITIONS
                return has_input and min(len(records[topic]) for topic in TOPICS) >= len(records["input"])

            wait_until("the applications have caught up", has_caught_up)
            wait_until(
                "the applications have committed all input", lambda: has_caught_up() and has_no_lag(new)
            )
        # A new reader also sees whatever was committed beyond the expected numbers of records.
        with closing(Reader(new)) as reader:
            wait_until(
                "all is read",
                lambda: reader.poll() or len(reader.has_reached_end) == len(TOPICS) * PARTITIONS,
            )
            records = reader.records

    promised = {key for key, time_ms in acknowledged_ms.items() if time_ms < backup["started_ms"]}
    print(
        f"restored: {len(promised)} promised records, {excluded_stretches(old.store, backup)} excluded stretches"
    )
    assert promised
    assert promised <= {key for key, _ in records["input"]}
    assert len(set(records["input"])) == len(records["input"])
    assert sorted(records["output"]) == sorted(records["middle"]) == sorted(records["input"])
    for word, total in Counter(word for _, word in records["input"]).items():
        assert [int(value) for key, value in records["counts"] if key == word] == list(range(1, total + 1))
