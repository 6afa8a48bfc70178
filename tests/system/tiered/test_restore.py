"""`sealog restore` rebuilds topics on an empty cluster from MinIO alone, also when it is interrupted."""

import shutil
import subprocess
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import ConfigResource, OffsetSpec

from bench.systems.minio import MinioProcess
from bench.systems.server_process import CHECKOUT
from tests.system.tiered.deployment import PARTITIONS, SETTINGS, TIMEOUT_S, Deployment, ends_of, wait_until

LOG_START = 15
BEFORE_CREATION = "^GET .*/manifests/"
BEFORE_TAKEOVER = "^PUT .*/manifests/"
DURING_TAKEOVER = "^PUT .*/commits/"
"""The brokers complete a takeover by themselves, so only a test's last interruption can be in one."""


def interrupt_restore(deployment: Deployment, request: str, victim: str) -> None:
    """Start a restore, and kill the command and `victim` when the store is about to receive `request`."""
    deployment.gate.hold(request)
    with subprocess.Popen(deployment.command("restore", "--yes"), cwd=CHECKOUT) as command:
        try:
            deployment.gate.wait_until_reached()
        finally:
            command.kill()
    if victim == "brokers":
        deployment.kill()
        deployment.gate.release()
        deployment.start()
    else:
        deployment.minio.sigkill()
        deployment.gate.release()
        deployment.minio.start()


@pytest.mark.parametrize(
    ("old_nodes", "new_nodes", "interruptions"),
    [
        pytest.param(
            1, 1, [(BEFORE_CREATION, "brokers"), (BEFORE_TAKEOVER, "brokers")], marks=pytest.mark.soak
        ),
        (1, 3, [(DURING_TAKEOVER, "store")]),
        pytest.param(
            3, 1, [(BEFORE_CREATION, "store"), (DURING_TAKEOVER, "brokers")], marks=pytest.mark.soak
        ),
        pytest.param(
            3, 3, [(BEFORE_CREATION, "brokers"), (BEFORE_TAKEOVER, "brokers")], marks=pytest.mark.soak
        ),
    ],
)
def test_a_lost_cluster_is_restored_from_the_bucket(
    old_nodes: int, new_nodes: int, interruptions: list[tuple[str, str]], minio: MinioProcess, tmp_path: Path
) -> None:
    with Deployment(tmp_path / "old", old_nodes, minio) as old:
        old.create("orders", max_message_bytes="500000")
        committed, aborted = old.write("orders", range(360))
        with old.admin() as admin:
            parts = [TopicPartition("orders", index, LOG_START) for index in range(PARTITIONS)]
            for deleted in admin.delete_records(parts).values():
                deleted.result(TIMEOUT_S)
        old.upload_all("orders", committed + aborted)
        wait_until(
            "the bucket has the log starts",
            lambda: {state.start for state in old.manifest("orders").partitions} == {LOG_START},
        )
        topic_id = old.manifest("orders").topic_id
    shutil.rmtree(tmp_path / "old")
    ends = ends_of(committed + aborted)

    with Deployment(tmp_path / "new", new_nodes, minio, old.url) as new:
        for request, victim in interruptions:
            interrupt_restore(new, request, victim)
        report = new.restore()["orders"]
        assert report["state"] in ("restored", "present")
        assert report["topic_id"] == str(topic_id)
        assert [(one["start"], one["end"]) for one in report["backup"]["partitions"]] == [
            (LOG_START, end) for end in ends
        ]
        with new.admin() as admin:
            resource = ConfigResource("topic", "orders")
            config = admin.describe_configs([resource])[resource].result(TIMEOUT_S)
            assert {name: config[name].value for name in SETTINGS} == SETTINGS
            assert config["max.message.bytes"].value == "500000"
            assert (
                len(admin.list_topics("orders", TIMEOUT_S).topics["orders"].partitions[0].replicas)
                == new_nodes
            )

        more, more_aborted = new.write("orders", range(360, 540))
        assert [
            min(row.offset for row in more if row.partition == index) for index in range(PARTITIONS)
        ] == ends
        new.upload_all("orders", more + more_aborted)
        expected = [row for row in sorted(committed + more) if row.offset >= LOG_START]
        assert new.consume("orders", start=LOG_START) == expected
        with new.admin() as admin:
            part = TopicPartition("orders", 0)
            earliest = admin.list_offsets({part: OffsetSpec.earliest()}, request_timeout=TIMEOUT_S)[part]
            assert earliest.result().offset == LOG_START
