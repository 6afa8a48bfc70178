"""One worker process: it takes flights from the queue and writes one result for each. See docs/guides/queues.md."""

from __future__ import annotations

import signal
import sys
from dataclasses import dataclass

from confluent_kafka import Consumer, KafkaException, Message, Producer, ShareConsumer, TopicPartition

from examples.demo.flights import decode

TRANSACTION_TIMEOUT_MS = 10_000
FENCED = 3
"""The exit code of a worker whose producer cannot continue."""
QUIET = {"log_level": 0, "reconnect.backoff.max.ms": 500}
"""librdkafka would log every connection that a killed broker refuses."""


@dataclass(frozen=True, slots=True)
class Queue:
    """What the workers and their supervisor share. `name` is that of the share group and of the topic with its jobs."""

    bootstrap: str
    name: str
    mode: str = "implicit"
    """The consumers' `share.acknowledgement.mode`."""
    exactly_once: bool = True
    """If False, a worker acknowledges after its commit, which is all that Apache Kafka offers."""

    @property
    def results(self) -> str:
        return f"{self.name}-results"

    @property
    def client(self) -> dict[str, str | int]:
        return {"bootstrap.servers": self.bootstrap, **QUIET}


def work(queue: Queue, number: int) -> None:
    """Process jobs until the process is killed or its producer fails for good."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The supervisor stops the workers.
    member = queue.client | {"group.id": queue.name}
    consumer = ShareConsumer(member | {"share.acknowledgement.mode": queue.mode, "max.poll.records": 50})
    consumer.subscribe([queue.name])
    group = Consumer(member).consumer_group_metadata() if queue.exactly_once else None
    producer = Producer(
        queue.client
        | {"transactional.id": f"{queue.name}-{number}", "transaction.timeout.ms": TRANSACTION_TIMEOUT_MS}
    )
    try:
        producer.init_transactions()
        while True:
            jobs = list(consumer.poll(1.0))
            # Without acknowledgements in transactions, going on after an abort would lose the jobs.
            while jobs and not _process(producer, queue, jobs, group) and not queue.exactly_once:
                pass
            if queue.mode == "explicit":
                for job in jobs:
                    consumer.acknowledge(job)
    except KafkaException:
        sys.exit(FENCED)


def _process(producer: Producer, queue: Queue, jobs: list[Message], group: object) -> bool:
    """Write the results and acknowledge the jobs in one transaction. Returns whether it has committed."""
    producer.begin_transaction()
    try:
        for job in jobs:
            flight = decode(job.value() or b"")
            producer.produce(
                queue.results, key=str(flight.number), value=f"{flight.origin}-{flight.destination}"
            )
        if queue.exactly_once:
            offsets = [job.offset() or 0 for job in jobs]
            listed = TopicPartition(
                queue.name, 0, max(offsets) + 1, metadata="ack:" + ",".join(map(str, offsets))
            )
            producer.send_offsets_to_transaction([listed], group)
        producer.commit_transaction()
    except KafkaException:
        producer.abort_transaction()
        return False
    return True
