"""Flink's exactly-once KafkaSink loses and doubles nothing when brokers fail between a checkpoint and its commit.

Flink cannot write a completed checkpoint's records again, so a transaction that the broker aborts in that window is
lost data.
"""

from __future__ import annotations

import contextlib
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.campaigns import sized
from tests.support.jvm.java import class_path
from tests.system.cluster.harness.brokers import Brokers
from tests.system.tools.harness import (
    REPLICATED,
    Jvm,
    broker_with_power_switch,
    create_topic,
    guide_block,
    libraries,
    produce,
    read_values,
    restart_after_kill,
)

SOURCES = Path(__file__).with_name("flink")
RECORDS_PER_ROUND = 60

naming_strategies = pytest.mark.parametrize(
    "naming", ["POOLING", pytest.param("INCREMENTING", marks=pytest.mark.soak)]
)


class Job:
    """The running CopyTopic job, and the records that were given to it."""

    def __init__(self, jvm: Jvm, bootstrap: str) -> None:
        self._jvm = jvm
        self._bootstrap = bootstrap
        self._sent: list[str] = []
        self._rounds = 0

    @contextlib.contextmanager
    def between_checkpoint_and_commit(self, *, restore: bool = False) -> Iterator[None]:
        """Run the block while new records are checkpointed but not committed, then expect each record once.

        Args:
            restore: Fail the task after the block, so that the commit comes from the restored job.
        """
        values = [f"{self._rounds}-{number}" for number in range(RECORDS_PER_ROUND)]
        values[-1] += "!"
        self._sent += values
        self._rounds += 1
        produce(self._bootstrap, "orders", values)
        self._jvm.wait_for("a completed checkpoint", self._held_checkpoint_is_complete)
        assert values[-1] not in self._committed(), "the gate did not hold the commit back"
        yield
        self._jvm.send(b"f" if restore else b"c")
        # A later record shows that the job keeps committing after the failure.
        sentinel = f"{self._rounds}-after"
        self._sent.append(sentinel)
        produce(self._bootstrap, "orders", [sentinel])
        self._jvm.wait_for("every record", lambda: set(self._committed()) == set(self._sent))
        assert sorted(self._committed()) == sorted(self._sent)

    def _held_checkpoint_is_complete(self) -> bool:
        output = self._jvm.output()
        held = re.findall(r"holding the commit of checkpoint (\d+)", output)
        return len(held) == self._rounds and f"Completed checkpoint {held[-1]} for job" in output

    def _committed(self) -> list[str]:
        return read_values(self._bootstrap, "orders-copy")


@contextlib.contextmanager
def running_job(bootstrap: str, directory: Path, replicas: int, naming: str) -> Iterator[Job]:
    job_source = shutil.copytree(SOURCES, directory / "flink") / "CopyTopic.java"
    job_source.write_text(job_source.read_text().replace("POOLING", naming))
    path = class_path(job_source.parent, libraries("flink"))
    config = REPLICATED if replicas > 1 else {}
    create_topic(bootstrap, "orders", 1, replicas, config)
    create_topic(bootstrap, "orders-copy", 6, replicas, config)
    (directory / "config.yaml").write_text(guide_block("flink.md", "config.yaml"))
    with Jvm(path, "CopyTopic", bootstrap, directory, directory=directory) as jvm:
        yield Job(jvm, bootstrap)


def test_the_guide_shows_the_tested_source_and_sink() -> None:
    source = " ".join((SOURCES / "CopyTopic.java").read_text().split())
    assert " ".join(guide_block("flink.md", "CopyTopic.java").split()) in source


@naming_strategies
def test_a_single_broker_loses_power_before_the_commit(tmp_path: Path, naming: str) -> None:
    with (
        broker_with_power_switch(tmp_path) as (broker, cut_power),
        running_job(broker.address, tmp_path, replicas=1, naming=naming) as job,
    ):
        for restore in sized([True], soak=[False, True]):
            with job.between_checkpoint_and_commit(restore=restore):
                cut_power()


@naming_strategies
def test_nodes_are_killed_before_the_commit(tmp_path: Path, naming: str) -> None:
    with (
        Brokers(tmp_path) as cluster,
        running_job(cluster.bootstrap, tmp_path, replicas=3, naming=naming) as job,
    ):
        for kill_controller in sized([True], soak=[True, False]):
            with job.between_checkpoint_and_commit():
                controller = cluster.leader()
                victim = next(node for node in cluster.nodes if (node == controller) is kill_controller)
                cluster.kill(victim)
            restart_after_kill(cluster, [victim])
        with job.between_checkpoint_and_commit(restore=True):
            for node in cluster.nodes:
                cluster.kill(node)
            restart_after_kill(cluster, cluster.nodes)
