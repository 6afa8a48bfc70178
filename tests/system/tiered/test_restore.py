"""A backup in MinIO is restored onto an empty cluster, although a later backup and the restore are interrupted."""

import shutil
import subprocess
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import ConfigResource, OffsetSpec

from bench.systems.minio import MinioProcess
from bench.systems.server_process import CHECKOUT
from tests.system.tiered.deployment import PARTITIONS, SETTINGS, TIMEOUT_S, Deployment, ends_of

LOG_START = 15
DURING_COPY = "^PUT .*/backups/.*/segments/"
BEFORE_COMMIT = r"^PUT .*/catalog/.*\.json"
BEFORE_CREATION = "^GET .*/ranges/"
DURING_FILL = r"^GET .*/backups/.*\.log"


def interrupt(deployment: Deployment, arguments: list[str], request: str, victim: str) -> None:
    """Start a command, and kill it and `victim` when the store is about to receive `request`."""
    deployment.gate.hold(request)
    with subprocess.Popen(deployment.command(*arguments), cwd=CHECKOUT) as command:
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
    ("old_nodes", "new_nodes", "in_backup", "in_restore"),
    [
        pytest.param(1, 1, (BEFORE_COMMIT, "store"), (BEFORE_CREATION, "brokers"), marks=pytest.mark.soak),
        (1, 3, (BEFORE_COMMIT, "brokers"), (DURING_FILL, "store")),
        pytest.param(3, 1, (DURING_COPY, "store"), (BEFORE_CREATION, "store"), marks=pytest.mark.soak),
        pytest.param(3, 3, (DURING_COPY, "brokers"), (DURING_FILL, "brokers"), marks=pytest.mark.soak),
    ],
)
def test_a_lost_cluster_is_restored_from_the_bucket(
    old_nodes: int,
    new_nodes: int,
    in_backup: tuple[str, str],
    in_restore: tuple[str, str],
    minio: MinioProcess,
    tmp_path: Path,
) -> None:
    with Deployment(tmp_path / "old", old_nodes, minio) as old:
        old.create("orders", max_message_bytes="500000")
        committed, aborted = old.write("orders", range(360))
        with old.admin() as admin:
            parts = [TopicPartition("orders", index, LOG_START) for index in range(PARTITIONS)]
            for deleted in admin.delete_records(parts).values():
                deleted.result(TIMEOUT_S)
        old.upload_all("orders", committed + aborted)
        committed += old.write("orders", range(1_000, 1_012))[0]
        old.sealog("backup", "create")
        interrupt(old, ["backup", "create", "--full"], *in_backup)
    shutil.rmtree(tmp_path / "old")
    ends = ends_of(committed + aborted)

    with Deployment(
        tmp_path / "new", new_nodes, minio, settings={"remote_storage.restore_url": old.url}
    ) as new:
        interrupt(new, ["restore", "--yes"], *in_restore)
        report = new.restore()["orders"]
        assert report["state"] in ("restored", "present")
        assert report["spans"] == {str(index): [LOG_START, end] for index, end in enumerate(ends)}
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
        source = old.url.rpartition("/")[2]
        assert {line.split()[0] for line in new.gate.requests if source in line} == {"GET"}
