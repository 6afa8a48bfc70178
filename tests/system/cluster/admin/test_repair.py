"""Three real processes: a node with a flipped byte, an older copy or an empty disk is rebuilt from its peers."""

from __future__ import annotations

import shutil
import uuid

from confluent_kafka.admin import AdminClient, NewTopic

from broker.metadata.data_directory import METADATA_DIRECTORY
from storage.segment.format import segment_name
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.test_retention import PARTITIONS, WAIT_LIMIT_S, check_all, wait_until, write
from tests.system.crash.isolated import isolated


def damage_restore_and_wipe_a_node(folder):
    brokers = Brokers(folder)
    brokers.config = "snapshot_log_bytes = 256\n"
    with brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        admin.create_topics([NewTopic("t", PARTITIONS, 3)])["t"].result(WAIT_LIMIT_S)
        # The wiped node must find the metadata log trimmed.
        first_segments = [folder / str(node) / METADATA_DIRECTORY / segment_name(1) for node in range(3)]

        def write_metadata():
            name = uuid.uuid4().hex
            admin.create_topics([NewTopic(name, 1, 1)])[name].result(WAIT_LIMIT_S)
            admin.delete_topics([name])[name].result(WAIT_LIMIT_S)
            return not any(path.exists() for path in first_segments)

        wait_until(write_metadata, "the metadata log is not trimmed")
        acked = {number: {} for number in range(PARTITIONS)}
        for _ in range(3):
            write(brokers, acked, 20)
        victim = (brokers.leader() + 1) % 3
        brokers.damaged_nodes.add(victim)
        wait_until(
            lambda: (
                sum(path.read_bytes().count(b".19.x") for path in brokers.range_files(victim))
                == 3 * PARTITIONS
            ),
            "the node has not caught up",
        )
        assert brokers.terminate(victim) == 0
        data, backup = folder / str(victim), folder / "backup"
        shutil.copytree(data, backup)
        path = next(path for path in brokers.range_files(victim) if b"xxxx" in path.read_bytes())
        with path.open("r+b") as file:
            file.seek(file.read().index(b"xxxx"))
            file.write(b"y")
        brokers.launch(victim)
        wait_until(lambda: "waiting for a rebuild any more" in brokers.log(victim), "nothing was rebuilt")
        assert brokers.log(victim).count("on this node is damaged") == 1

        for cause in ("is an older copy", "with another data directory"):
            write(brokers, acked, 5)
            brokers.kill(victim)
            shutil.rmtree(data)
            if backup.exists():
                backup.rename(data)
            brokers.launch(victim)
            wait_until(
                lambda cause=cause: (
                    "waiting for a rebuild any more" in brokers.log(victim).partition(cause)[2]
                ),
                f"no rebuild followed {cause!r}",
            )

        # Every majority now includes the rebuilt replica.
        brokers.kill((victim + 1) % 3)
        write(brokers, acked, 5)
        assert set(check_all(brokers, acked).values()) == {0}
        assert f"{METADATA_DIRECTORY}: installed a peer's segments" in brokers.log(victim)
        assert "Traceback" not in brokers.log(victim)


def test_a_node_is_rebuilt_after_damage_a_restore_and_a_wipe(tmp_path):
    isolated(damage_restore_and_wipe_a_node, tmp_path)
