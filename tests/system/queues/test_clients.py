"""Stock share consumers, producers and tools, on one node and on three. The workers are those of the guide."""

import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import kafka
import msgspec
import pytest
from click.testing import CliRunner
from confluent_kafka import AcknowledgeType, Consumer, Producer, ShareConsumer, TopicPartition
from kafka.structs import OffsetAndMetadata

from broker.cli.main import main
from tests.support.broker_process import CHECKOUT, BrokerProcess
from tests.support.drivers import go_programs
from tests.support.jvm.java import QUICK_START
from tests.support.jvm.kafka_process import require_kafka
from tests.support.jvm.kafka_tools import KafkaTools
from tests.support.shared_cluster import SharedCluster
from tests.system.clients.adapters.adapter_go import MODULE
from tests.system.docs.test_examples import DOCUMENTED_ADDRESS, run
from wire.admin.inspection import QueueStatus

pytestmark = pytest.mark.xdist_group("queue-clients")

JOBS = sorted(b"job %d" % number for number in range(12))
TIMEOUT_S = 90


def guide(language: str) -> str:
    text = (CHECKOUT / "docs/guides/queues.md").read_text(encoding="utf-8")
    return "".join(re.findall(rf"^```{language}\n(.*?)^```$", text, re.DOTALL | re.MULTILINE))


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


class Queue:
    """A share group and its topic, both called `name`, with `JOBS` in three partitions."""

    def __init__(self, address: str, name: str, *, exactly_once: bool) -> None:
        self.address, self.name, self.results = address, name, f"{name}-results"
        self.config = {"bootstrap.servers": address}
        self._sealog(f"topic create {name} -p 3")
        self._sealog(f"topic create {self.results} -p 1")
        producer = Producer(self.config | {"enable.idempotence": True, "linger.ms": 1_000})
        for number, job in enumerate(JOBS):
            producer.produce(name, job, partition=number % 3)
        assert not producer.flush(TIMEOUT_S)
        producer.close()
        self._sealog(
            f"queue create {name} -t {name} --dead-letters dlq.{name}"
            + " --at-least-once" * (not exactly_once)
        )

    def _sealog(self, command: str) -> str:
        result = CliRunner().invoke(main, command, env={"SEALOG_BOOTSTRAP_SERVER": self.address})
        assert result.exit_code == 0, result.output
        return result.output

    def status(self) -> QueueStatus:
        return msgspec.json.decode(self._sealog(f"queue describe {self.name} --json"), type=QueueStatus)

    def is_drained(self) -> bool:
        return all(one.backlog == 0 for one in self.status().partitions)

    def committed(self, topic: str) -> list[bytes]:
        values = []
        with closing(Consumer(self.config | {"group.id": "audit", "enable.partition.eof": True})) as consumer:
            consumer.assign([TopicPartition(topic, 0, 0)])
            while not (message := consumer.poll(TIMEOUT_S)).error():
                values.append(message.value())
        return sorted(values)


@pytest.fixture(scope="module", params=["one-node", "three-nodes"])
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    start = BrokerProcess if request.param == "one-node" else SharedCluster
    with start(tmp_path_factory.mktemp("queues") / "data") as brokers:
        yield brokers.address


@pytest.mark.parametrize("address", ["one-node"], indirect=True)
def test_the_commands_of_the_guide(address: str) -> None:
    assert "goes to dlq.jobs after 5 deliveries" in run("sh", guide("sh"), address)


def acknowledge(producer: kafka.KafkaProducer, queue: Queue, partition: int, offset: int) -> None:
    listed = OffsetAndMetadata(offset + 1, f"ack:{offset}", -1)
    producer.send_offsets_to_transaction({kafka.TopicPartition(queue.name, partition): listed}, queue.name)


@pytest.mark.parametrize("language", ["python", "java"])
def test_the_workers_of_the_guide_go_on_after_a_conflict(address: str, language: str, tmp_path: Path) -> None:
    """The worker is made to wait at its first job, while kafka-python acknowledges one job of each partition."""
    queue, source = Queue(address, language, exactly_once=True), guide(language)
    for old, new in {
        DOCUMENTED_ADDRESS: address,
        "jobs": language,
        "workers": language,
        "results": queue.results,
    }.items():
        source = source.replace(f'"{old}"', f'"{new}"')
    if language == "python":
        command = [
            sys.executable,
            "-c",
            source.replace("producer.begin_", "sys.stdin.read(); producer.begin_"),
        ]
    else:
        program = tmp_path / "Worker.java"
        program.write_text(
            source.replace("producer.beginT", "new Scanner(System.in).hasNext(); producer.beginT")
        )
        command = ["java", *QUICK_START, "-cp", f"{require_kafka()}/*", str(program)]
    with (
        closing(kafka.KafkaProducer(bootstrap_servers=address.split(","), transactional_id="rival")) as rival,
        subprocess.Popen([*command, language], stdin=subprocess.PIPE) as worker,
    ):
        try:
            rival.init_transactions()
            until(
                lambda: worker.poll() is not None or any(one.in_flight for one in queue.status().partitions)
            )
            rival.begin_transaction()
            for partition in range(3):
                rival.send(queue.results, JOBS[partition].upper())
                acknowledge(rival, queue, partition, 0)
            rival.commit_transaction()
            worker.stdin.close()
            until(lambda: worker.poll() is not None or queue.is_drained())
            assert worker.poll() is None
        finally:
            worker.kill()
    assert queue.committed(queue.results) == [job.upper() for job in JOBS]
    assert queue.status().conflicts


def test_kafka_python_goes_on_after_a_conflict(address: str) -> None:
    queue = Queue(address, "kafka-python", exactly_once=True)
    with closing(
        kafka.KafkaProducer(bootstrap_servers=address.split(","), transactional_id="worker")
    ) as producer:
        producer.init_transactions()
        for result, offset in (b"first", 0), (b"duplicate", 0), (b"second", 1):
            producer.begin_transaction()
            producer.send(queue.results, result).get()
            try:
                acknowledge(producer, queue, 0, offset)
                producer.commit_transaction()
            except kafka.errors.KafkaError:
                producer.abort_transaction()
    assert queue.committed(queue.results) == [b"first", b"second"]


def test_confluent_kafka_releases_rejects_and_accepts(address: str) -> None:
    queue, finished = Queue(address, "confluent", exactly_once=False), []

    def poll() -> bool:
        for job in consumer.poll(0.2):
            if job.delivery_count() == 1:
                consumer.acknowledge(job, AcknowledgeType.RELEASE)
            else:
                consumer.acknowledge(job, AcknowledgeType.ACCEPT if job.offset() else AcknowledgeType.REJECT)
                finished.append(job.value())
        assert not any(consumer.commit_sync().values())
        return queue.is_drained()

    with ShareConsumer(
        queue.config | {"group.id": queue.name, "share.acknowledgement.mode": "explicit"}
    ) as consumer:
        consumer.subscribe([queue.name])
        until(poll)
    assert (sorted(finished), queue.committed("dlq.confluent")) == (JOBS, JOBS[:3])


def test_franz_go_releases_and_accepts(address: str) -> None:
    queue = Queue(address, "franz", exactly_once=False)
    command = [go_programs(MODULE) / "share", address, queue.name, queue.name, str(len(JOBS))]
    assert sorted(subprocess.check_output(command, timeout=TIMEOUT_S).splitlines()) == JOBS
    assert queue.is_drained()
    assert not queue.status().members


@pytest.mark.parametrize(
    "address", [pytest.param("one-node", marks=pytest.mark.soak), "three-nodes"], indirect=True
)
def test_kafka_share_groups_sh(address: str) -> None:
    queue, tools = Queue(address, "tool", exactly_once=False), KafkaTools(address)

    def rows(*args: str) -> list[list[str]]:
        return [
            line.split() for line in tools.run("share-groups", *args).splitlines() if line.startswith("tool ")
        ]

    assert rows("--list", "--state") == [["tool", "Empty"]]
    assert [row[-2:] for row in rows("--describe", "--group", "tool")] == [["0", "4"]] * 3
    rows("--reset-offsets", "--group", "tool", "--topic", "tool", "--to-latest", "--execute")
    assert [one.start_offset for one in queue.status().partitions] == [4] * 3
    rows("--delete-offsets", "--group", "tool", "--topic", "tool")
    assert not queue.status().partitions
    assert "successful" in tools.run("share-groups", "--delete", "--group", "tool")
