"""How long a producer stalls when its partition's leader in a three-node cluster is killed or stopped cleanly."""

from __future__ import annotations

import itertools
import signal
import time
from pathlib import Path

from confluent_kafka import KafkaError, Message, Producer

from bench.report import Result, Table, percentile
from bench.systems.cluster import SealogCluster

SHORT = "A producer's wait when the leader of three nodes is killed or stopped."
TINY = {"times": 1, "rest_s": 0.0}
QUICK = {"times": 8, "rest_s": 2.0}
FULL = {"times": 40, "rest_s": 2.0}

TOPIC = "failover"


def run(folder: Path, *, times: int, rest_s: float) -> Result:
    """Measure the longest gap between acknowledgements around each of `times` leader failures per signal."""
    result = Result(
        "failover",
        "Leader failover",
        "Three nodes with the default election_timeout_ms of 1,000. An idempotent librdkafka producer sends "
        "continuously. The table shows the longest gap between two acknowledgements around the loss of the "
        "partition's leader, in milliseconds. SIGKILL kills the leader; after SIGTERM it transfers leadership and "
        "stops cleanly.",
    )
    table = Table("", ["signal", "trials", "shortest", "p50", "p90", "longest", "records failed"])
    with SealogCluster(folder / "cluster") as cluster:
        for number in (signal.SIGKILL, signal.SIGTERM):
            load = _Load(cluster.address)
            gaps = [_gap(cluster, load, number, rest_s) for _ in range(times)]
            table.rows.append(
                [
                    signal.Signals(number).name,
                    times,
                    min(gaps),
                    percentile(gaps, 50),
                    percentile(gaps, 90),
                    max(gaps),
                    load.finish(),
                ]
            )
            result.raw[signal.Signals(number).name] = gaps
    result.tables.append(table)
    return result


class _Load:
    def __init__(self, address: str) -> None:
        self._producer = Producer(
            {
                "bootstrap.servers": address,
                "enable.idempotence": True,
                "linger.ms": 0,
                # Otherwise librdkafka logs every broken connection.
                "log_level": 0,
                "socket.timeout.ms": 2000,
                "request.timeout.ms": 1500,
                "retry.backoff.ms": 20,
                "reconnect.backoff.ms": 20,
                "reconnect.backoff.max.ms": 200,
            }
        )
        self.times: list[float] = []
        """The monotonic time of each acknowledgement, in seconds."""
        self.failed = 0

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        if error is None:
            self.times.append(time.monotonic())
        else:
            self.failed += 1

    def produce_more(self, count: int = 20) -> None:
        """Produce until `count` more records are acknowledged."""
        wanted = len(self.times) + count
        ends = time.monotonic() + 120
        while len(self.times) < wanted:
            if time.monotonic() > ends:
                raise TimeoutError(f"{count} more records were not acknowledged within 120 s")
            if len(self._producer) < 20:
                self._producer.produce(TOPIC, b"x" * 100, on_delivery=self._on_delivery)
            self._producer.poll(0.002)

    def leader(self) -> int:
        """The node that leads the topic's partition."""
        ends = time.monotonic() + 60
        while (found := self._producer.list_topics(TOPIC, 10).topics[TOPIC].partitions[0].leader) < 0:
            if time.monotonic() > ends:
                raise TimeoutError("the partition had no leader for 60 s")
        return int(found)

    def finish(self) -> int:
        """Flush the producer and return the number of failed records."""
        self._producer.flush(60)
        return self.failed


def _gap(cluster: SealogCluster, load: _Load, number: int, rest_s: float) -> float:
    """Send signal `number` to the leader, and return the longest gap between acknowledgements in milliseconds."""
    load.produce_more()
    node = cluster.nodes[load.leader()]
    assert node.process is not None
    first = len(load.times) - 1
    node.process.send_signal(number)
    # Records acknowledged after the process has exited must come from a new leader.
    while node.process.poll() is None:
        load.produce_more(1)
    load.produce_more()
    times = load.times[first:]
    node.process = None
    node.start()
    # Let the restarted node catch up before the next failure.
    ends = time.monotonic() + rest_s
    while time.monotonic() < ends:
        load.produce_more(1)
    return 1000 * max(after - before for before, after in itertools.pairwise(times))
