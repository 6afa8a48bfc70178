"""`./run demo --queue`: fills a queue, supervises and disturbs its workers, and counts their results."""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing.process import BaseProcess

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from confluent_kafka.cimpl import NewTopic

from examples.demo.flights import encode, read_flights
from examples.demo.queue_worker import FENCED, Queue, work

WORKERS = 8
LOCK_S = 2
DELIVERY_LIMIT = 25
"""Every kill costs the records in flight one delivery, so the default of five could archive a healthy job."""
STALL_S = 90
FAULTS = ("kill", "pause", "kill", "broker", "pause", "kill", "pause", "broker", "kill", "pause")
"""They are spread evenly over the results."""


class QueueFailed(RuntimeError):
    """The run cannot be finished."""


@dataclass(slots=True)
class Outcome:
    jobs: int
    results: Counter[int] = field(default_factory=Counter)
    """By the number of the flight."""

    @property
    def lost(self) -> int:
        return sum(number not in self.results for number in range(self.jobs))

    @property
    def duplicates(self) -> int:
        return self.results.total() - len(self.results)

    def __str__(self) -> str:
        return f"{self.jobs:,} jobs, {self.results.total():,} results: {self.lost} lost, {self.duplicates} duplicates"


class Workers:
    """The worker processes. One that has ended is replaced, under the same transactional id."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._processes: dict[int, BaseProcess] = {}
        self.paused_until: dict[int, float] = {}

    def supervise(self) -> None:
        for number, until in list(self.paused_until.items()):
            if time.monotonic() >= until:
                self._signal(number, signal.SIGCONT)
                del self.paused_until[number]
        for number in range(WORKERS):
            code = self._processes[number].exitcode if number in self._processes else FENCED
            if code in (FENCED, -signal.SIGKILL):
                process = multiprocessing.get_context("spawn").Process(
                    target=work, args=(self._queue, number)
                )
                process.start()
                self._processes[number] = process
            elif code is not None:
                raise QueueFailed(f"worker {number} has ended with code {code}")

    def kill(self, number: int) -> None:
        self._signal(number, signal.SIGKILL)

    def pause(self, number: int) -> None:
        self._signal(number, signal.SIGSTOP)
        self.paused_until[number] = time.monotonic() + 1.5 * LOCK_S

    def stop(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.join()

    def _signal(self, number: int, kind: signal.Signals) -> None:
        process = self._processes[number]
        if process.pid is not None and process.is_alive():
            os.kill(process.pid, kind)


def run(
    queue: Queue, jobs: int, kill_broker: Callable[[], None] | None, say: Callable[[str], None]
) -> Outcome:
    """Process the first `jobs` flights. `kill_broker` kills a broker and starts it again.

    Returns when every job has a result and the paused workers have had time to repeat theirs, or when there has been
    no result for `STALL_S`.
    """
    _create(queue)
    _fill(queue, jobs)
    say(f"{jobs:,} flights wait in one partition of {queue.name}; starting {WORKERS} workers")
    outcome, workers = Outcome(jobs), Workers(queue)
    faults = deque((jobs * step // (len(FAULTS) + 1), kind) for step, kind in enumerate(FAULTS, 1))
    reader = Consumer(
        queue.client | {"group.id": queue.results, "enable.partition.eof": True, "enable.auto.commit": False}
    )
    reader.assign([TopicPartition(queue.results, 0, 0)])
    try:
        active_s, is_at_end = time.monotonic(), False
        while time.monotonic() < active_s + (
            LOCK_S if len(outcome.results) == jobs and is_at_end else STALL_S
        ):
            workers.supervise()
            for message in reader.consume(1_000, 0.05):
                if (error := message.error()) is None:
                    outcome.results[int(message.key() or b"")] += 1
                    active_s, is_at_end = time.monotonic(), False
                elif error.code() == KafkaError._PARTITION_EOF:
                    is_at_end = True
            if (
                faults
                and len(outcome.results) >= faults[0][0]
                and (what := _inject(faults.popleft()[1], workers, kill_broker))
            ):
                say(f"{len(outcome.results):>9,} results: {what}")
            if workers.paused_until:
                active_s = time.monotonic()
    finally:
        workers.stop()
        reader.close()
    return outcome


def _inject(kind: str, workers: Workers, kill_broker: Callable[[], None] | None) -> str:
    number = random.choice([one for one in range(WORKERS) if one not in workers.paused_until])
    if kind == "kill":
        workers.kill(number)
        return f"killed worker {number}"
    if kind == "pause":
        workers.pause(number)
        return f"paused worker {number} for longer than its locks last"
    if kill_broker is None:
        return ""
    kill_broker()
    return "killed the broker and started it again"


def _create(queue: Queue) -> None:
    settings = {
        "share.auto.offset.reset": "earliest",
        "share.record.lock.duration.ms": str(1_000 * LOCK_S),
        "share.delivery.count.limit": str(DELIVERY_LIMIT),
        **({"share.exactly.once.enable": "true"} if queue.exactly_once else {}),
    }
    entries = [
        ConfigEntry(name, text, incremental_operation=AlterConfigOpType.SET)
        for name, text in settings.items()
    ]
    admin = AdminClient({**queue.client})
    topics = admin.create_topics([NewTopic(name, 1) for name in (queue.name, queue.results)])
    group = admin.incremental_alter_configs(
        [ConfigResource("group", queue.name, incremental_configs=entries)]
    )
    for future in (*topics.values(), *group.values()):
        future.result()


def _fill(queue: Queue, jobs: int) -> None:
    # A worker gets whole batches, so small ones spread the work.
    limits = {"batch.num.messages": 50, "queue.buffering.max.messages": jobs}
    producer = Producer(queue.client | limits | {"enable.idempotence": True})
    for flight in read_flights(jobs):
        producer.produce(queue.name, encode(flight, ""))
    if producer.flush(STALL_S):
        raise QueueFailed("the broker does not take the jobs")
