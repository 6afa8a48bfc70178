"""Shared parts of the tests that run Flink, Kafka Connect and MirrorMaker 2."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Self, TypeVar
from unittest.mock import patch

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from tests.support import shim
from tests.support.broker_process import CHECKOUT, BrokerProcess
from tests.support.jvm.java import QUICK_START, jars
from tests.support.jvm.kafka_process import CACHE
from tests.support.toolchains import require_program
from tests.system.cluster.harness.brokers import Brokers

T = TypeVar("T")

DEADLINE_S = 180.0
JAVA = ("java", "-Xmx384m", *QUICK_START)
REPLICATED = {"min.insync.replicas": "2"}


def libraries(tool: str) -> Path:
    """Return the directory with the jars of `tool`/pom.xml, downloading them on first use."""
    for program in ("java", "mvn"):
        require_program(program, f"the {tool} tests cannot run")
    return jars(Path(__file__).with_name(tool) / "pom.xml", CACHE / f"{tool}-libs")


def guide_block(page: str, title: str, replacements: Mapping[str, str] | None = None) -> str:
    """Return the code block with this title from docs/guides/`page`, so that tests run what users read.

    Args:
        replacements: The guide's example hosts and paths, mapped to those of the test. Each must occur.
    """
    text = (CHECKOUT / "docs" / "guides" / page).read_text(encoding="utf-8")
    (block,) = re.findall(rf'^```\w+ title="{re.escape(title)}"\n(.*?)^```$', text, re.MULTILINE | re.DOTALL)
    for example, actual in (replacements or {}).items():
        assert example in block, f"{title} in {page} does not contain {example}"
        block = block.replace(example, actual)
    return block


class Jvm:
    """A Java program that logs to a file and is killed when the `with` block ends."""

    def __init__(self, class_path: str, main: str, *args: object, directory: Path) -> None:
        self._log = directory / f"{main.rpartition('.')[2]}.log"
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [*JAVA, f"-Djava.io.tmpdir={directory}", "-cp", class_path, main, *map(str, args)],
                cwd=directory,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                bufsize=0,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def send(self, data: bytes) -> None:
        """Write to the program's standard input."""
        assert self._process.stdin is not None
        self._process.stdin.write(data)

    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for(self, what: str, probe: Callable[[], T | None]) -> T:
        """Return the first true result of `probe`. Fail with the program's log if it exits or time runs out."""
        deadline = time.monotonic() + DEADLINE_S
        while not (result := probe()):
            if self._process.poll() is not None or time.monotonic() > deadline:
                problems = re.findall(r"^.*(?: ERROR |Exception).*$", self.output(), re.MULTILINE)
                summary = "\n".join(line[:400] for line in problems[-20:])
                raise AssertionError(f"gave up waiting for {what}; see {self._log}\n{summary}")
            time.sleep(0.25)
        return result


@contextlib.contextmanager
def broker_with_power_switch(directory: Path) -> Iterator[tuple[BrokerProcess, Callable[[], None]]]:
    """Run a single broker. The function kills it, discards unflushed data, and starts it under a new boot id."""
    power = shim.PowerCut(directory / "data")
    power.switch_on()

    def cut_power() -> None:
        broker.sigkill()
        power.cut()
        power.switch_on()
        broker.env |= power.env
        broker.start()

    try:
        with BrokerProcess(power.data, preload=[shim.require("powerloss")], env=power.env) as broker:
            yield broker, cut_power
    finally:
        power.switch_off()


class ClusterWithPowerSwitch(Brokers):
    """Three nodes that can lose power together."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._power = {node: shim.PowerCut(directory / str(node)) for node in self.nodes}
        for power in self._power.values():
            power.switch_on()

    def launch(self, node: int, **options: Any) -> None:
        with patch.dict(os.environ, self._power[node].env, LD_PRELOAD=str(shim.require("powerloss"))):
            super().launch(node, **options)

    def cut_power(self) -> None:
        """Kill all nodes, discard their unflushed data, and start them under new boot ids."""
        for node in self.nodes:
            self.kill(node)
        for power in self._power.values():
            power.cut()
            power.switch_on()
        restart_after_kill(self, self.nodes)

    def __exit__(self, *exception: object) -> None:
        super().__exit__(*exception)
        for power in self._power.values():
            power.switch_off()


def restart_after_kill(cluster: Brokers, nodes: Iterable[int]) -> None:
    """Start nodes that were killed, and wait until every node reaches the controller."""
    for node in nodes:
        cluster.launch(node)
    cluster.leader()


def create_topic(
    bootstrap: str, name: str, partitions: int, replicas: int, config: Mapping[str, str]
) -> None:
    """Create a topic. Retry if the controller changes meanwhile, which librdkafka's admin client does not do."""
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    topic = NewTopic(name, partitions, replicas, config=dict(config))
    deadline = time.monotonic() + DEADLINE_S
    while error := admin.create_topics([topic])[name].exception(DEADLINE_S):
        code = error.args[0].code()
        if code == KafkaError.TOPIC_ALREADY_EXISTS:
            return
        if code not in (KafkaError._TRANSPORT, KafkaError.NOT_CONTROLLER) or time.monotonic() > deadline:
            raise error
        time.sleep(0.25)


def topic_settings(bootstrap: str, name: str) -> dict[str, str]:
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    (future,) = admin.describe_configs([ConfigResource("topic", name)]).values()
    return {key: entry.value for key, entry in future.result(DEADLINE_S).items()}


def replica_counts(bootstrap: str) -> dict[str, list[int]]:
    """Return, for every topic, the number of replicas of each partition."""
    topics = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0}).list_topics(timeout=DEADLINE_S)
    return {
        name: [len(partition.replicas) for partition in topic.partitions.values()]
        for name, topic in topics.topics.items()
    }


def produce(bootstrap: str, topic: str, values: Iterable[str]) -> None:
    """Write the values with an idempotent producer and wait for their acknowledgements."""
    errors = []
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 0})
    for value in values:
        producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(DEADLINE_S) == 0
    assert not any(errors), errors


def read_topic(bootstrap: str, topic: str, isolation: str = "read_committed") -> list[Message]:
    """Read a topic from its start to its present end. A topic that does not exist yet is empty."""
    consumer = Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": "test-reader",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "isolation.level": isolation,
            "fetch.wait.max.ms": 20,
            "log_level": 0,
        }
    )
    try:
        metadata = consumer.list_topics(timeout=DEADLINE_S).topics.get(topic)
        unfinished = set(metadata.partitions) if metadata is not None else set()
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unfinished])
        messages = []
        while unfinished:
            message = consumer.poll(DEADLINE_S)
            assert message is not None, f"partitions {unfinished} of {topic} cannot be read to their end"
            if message.error() is None:
                messages.append(message)
            else:
                assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
                unfinished.discard(message.partition())
        return messages
    finally:
        consumer.close()


def read_values(bootstrap: str, topic: str, isolation: str = "read_committed") -> list[str]:
    return [message.value().decode() for message in read_topic(bootstrap, topic, isolation)]
