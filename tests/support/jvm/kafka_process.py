"""Runs Apache Kafka with bench/systems/kafka.py. Tests that use it are skipped if java or mvn is missing."""

from collections.abc import Mapping
from pathlib import Path

from bench.systems import kafka
from bench.systems.kafka import CACHE, kafka_jars
from tests.support.jvm.java import QUICK_START
from tests.support.toolchains import require_program

__all__ = ("CACHE", "KafkaProcess", "kafka_jars", "require_kafka")


def require_kafka() -> Path:
    """Return the directory with Kafka's jars. Skips the current test if Kafka cannot be run."""
    for program in ("java", "mvn"):
        require_program(program, "Apache Kafka cannot be run")
    return kafka_jars()


class KafkaProcess(kafka.KafkaProcess):
    """One Kafka node that is both broker and controller. It uses Kafka's flush defaults unless `settings` differ."""

    def __init__(
        self,
        data: Path,
        *,
        port: int | None = None,
        env: Mapping[str, str] | None = None,
        log: Path | None = None,
        settings: Mapping[str, str] | None = None,
        heap: str = "512m",
    ) -> None:
        require_kafka()
        super().__init__(data, port=port, env=env, log=log, settings=settings, heap=heap)

    @property
    def _java(self) -> list[str]:
        return ["java", f"-Xmx{self.heap}", *QUICK_START, "-cp", f"{self.jars}/*"]
