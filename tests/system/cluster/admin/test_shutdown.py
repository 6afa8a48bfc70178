"""Stopping a whole cluster at once. tests/simulation/admin/test_shutdown.py covers more timings."""

from pathlib import Path

from tests.support.raw.kafka import RawKafka
from tests.system.cluster.harness.brokers import Brokers


def test_all_nodes_exit_cleanly_on_a_simultaneous_sigterm(tmp_path: Path) -> None:
    with Brokers(tmp_path) as cluster:
        topics = [
            {"name": f"t{number}", "num_partitions": 3, "replication_factor": 3} for number in range(20)
        ]
        with RawKafka(f"127.0.0.1:{cluster.ports[0]}") as raw:
            created = raw.call("create_topics", 4, topics=topics, timeout=30_000).topics
        assert [topic.error_code for topic in created] == [0] * 20
        for process in cluster.processes.values():
            process.terminate()
        for node, process in cluster.processes.items():
            assert process.wait(30) == 0, cluster.log(node)
            assert "Traceback" not in cluster.log(node)
