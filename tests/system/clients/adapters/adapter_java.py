"""Adapter for Apache Kafka's Java client, kafka-clients, which runs in a separate JVM."""

from collections.abc import Sequence
from pathlib import Path

from tests.support.jvm.java import QUICK_START, class_path
from tests.support.jvm.kafka_process import require_kafka
from tests.system.clients.adapters.remote import RemoteClient

SOURCES = Path(__file__).parents[1] / "drivers" / "java"

# Send the JVM's own output, such as thread dumps, to stderr, because stdout carries the driver protocol.
JAVA = ("java", "-Xmx256m", *QUICK_START, "-XX:+DisplayVMOutputToStderr")


class Java(RemoteClient):
    name = "kafka-clients"

    @classmethod
    def command(cls) -> Sequence[str]:
        return [*JAVA, "-cp", class_path(SOURCES, require_kafka()), "Driver"]
