"""Kafka Connect with an exactly-once source on three nodes, configured as in docs/guides/kafka-connect.md."""

from __future__ import annotations

import contextlib
import json
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.broker_process import free_port
from tests.support.campaigns import sized
from tests.system.cluster.harness.brokers import Brokers
from tests.system.tools.harness import (
    DEADLINE_S,
    Jvm,
    guide_block,
    libraries,
    read_values,
    replica_counts,
    restart_after_kill,
    topic_settings,
)

GUIDE = "kafka-connect.md"
FAST_START = "plugin.discovery=service_load\n"
"""Skips a scan of the class path for plugins."""
SOURCE_TASK_STARTED = "{id=orders-source-0} Source task finished initialization and start"
INTERNAL_TOPICS = ("connect-configs", "connect-offsets", "connect-status")


class Worker:
    """The REST API of a running Connect worker."""

    def __init__(self, jvm: Jvm, url: str) -> None:
        self.jvm = jvm
        self._url = url
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """Return the decoded response, or None while the worker is starting or rebalancing."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            self._url + path, data, {"Content-Type": "application/json"}, method=method
        )
        try:
            with self._opener.open(request, timeout=DEADLINE_S) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code not in (404, 409, 503):
                raise AssertionError(error.read()) from error
        except urllib.error.URLError as error:
            if not isinstance(error.reason, ConnectionRefusedError):
                raise
        return None

    def configure(self, connector: str, config: dict[str, Any]) -> None:
        self.jvm.wait_for(connector, lambda: self.request("PUT", f"/connectors/{connector}/config", config))

    def assert_no_task_failed(self) -> None:
        for connector in (self.request("GET", "/connectors?expand=status") or {}).values():
            for task in connector["status"]["tasks"]:
                assert task["state"] != "FAILED", task["trace"]


@contextlib.contextmanager
def running_worker(bootstrap: str, directory: Path) -> Iterator[Worker]:
    url = f"http://127.0.0.1:{free_port()}"
    addresses = {"sealog-0:9092,sealog-1:9092,sealog-2:9092": bootstrap, "http://localhost:8083": url}
    properties = directory / "worker.properties"
    properties.write_text(guide_block(GUIDE, properties.name, addresses) + FAST_START)
    main = "org.apache.kafka.connect.cli.ConnectDistributed"
    with Jvm(f"{libraries('connect')}/*", main, properties, directory=directory) as jvm:
        yield Worker(jvm, url)


class SourceFile:
    """The file that the source connector follows."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.lines: list[str] = []
        self.append()

    def append(self) -> str:
        line = f"line-{len(self.lines)}"
        self.lines.append(line)
        with self._path.open("a") as file:
            file.write(line + "\n")
        return line

    @contextlib.contextmanager
    def growing(self) -> Iterator[None]:
        """Append lines in the background while the block runs."""
        stop = threading.Event()

        def grow() -> None:
            while not stop.wait(0.01):
                self.append()

        thread = threading.Thread(target=grow)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()


def test_an_exactly_once_source_survives_node_failures(tmp_path: Path) -> None:
    source, copy = SourceFile(tmp_path / "orders.txt"), tmp_path / "copy.txt"
    paths = {"/data": str(tmp_path)}
    source_config = json.loads(guide_block(GUIDE, "orders-source.json", paths))

    with Brokers(tmp_path) as cluster, running_worker(cluster.bootstrap, tmp_path) as worker:

        def wait_for_line(line: str) -> None:
            def committed() -> bool:
                worker.assert_no_task_failed()
                return line in read_values(cluster.bootstrap, "orders")

            worker.jvm.wait_for(f"{line} in the topic", committed)

        worker.configure("orders-source", source_config)
        wait_for_line(source.lines[0])
        worker.configure("orders-sink", json.loads(guide_block(GUIDE, "orders-sink.json", paths)))

        counts = replica_counts(cluster.bootstrap)
        for topic in ("orders", *INTERNAL_TOPICS):
            assert set(counts[topic]) == {3}, topic
            assert topic_settings(cluster.bootstrap, topic)["min.insync.replicas"] == "2", topic

        with source.growing():
            for node in sized([cluster.leader()], soak=cluster.nodes):
                wait_for_line(source.lines[-1])
                cluster.kill(node)
                cluster.leader()
                wait_for_line(source.lines[-1])
                restart_after_kill(cluster, [node])
            # A new task configuration makes the worker fence the old producer and resume from the stored position.
            worker.configure("orders-source", source_config | {"batch.size": 500})
            worker.jvm.wait_for("a new task", lambda: worker.jvm.output().count(SOURCE_TASK_STARTED) > 1)
        source.append()
        worker.jvm.wait_for(
            "every line", lambda: len(read_values(cluster.bootstrap, "orders")) >= len(source.lines)
        )

        assert sorted(read_values(cluster.bootstrap, "orders")) == sorted(source.lines)
        worker.jvm.wait_for(
            "the sink", lambda: copy.exists() and set(copy.read_text().split()) == set(source.lines)
        )
        worker.assert_no_task_failed()
