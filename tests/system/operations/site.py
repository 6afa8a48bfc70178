"""A running broker or cluster with admin listeners, and the client actions that the operations tests share."""

from __future__ import annotations

import itertools
import json
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from click.testing import CliRunner, Result
from confluent_kafka import Consumer, Producer, TopicPartition
from prometheus_client.parser import text_string_to_metric_families

from broker.cli.main import main
from tests.support.broker_process import BrokerProcess, free_port
from tests.system.cluster.harness.brokers import Brokers

T = TypeVar("T")
TIMEOUT_S = 60
_numbers = itertools.count()


def until(condition: Callable[[], T], what: str) -> T:
    """Return the first true result of `condition`."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)
    return result


def http(
    url: str, body: object = None, headers: Mapping[str, str] | None = None, **options: Any
) -> tuple[int, Any]:
    """GET, or POST `body` as JSON. Returns the status and the body, decoded if it is JSON."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json", **(headers or {})})
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(**options)
    )
    try:
        response = opener.open(request, timeout=TIMEOUT_S)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        text = response.read().decode()
        return response.status, json.loads(
            text
        ) if response.headers.get_content_type() == "application/json" else text


def samples(exposition: str) -> dict[str, float]:
    """Index a scrape by `name{label=value,...}`, with sorted labels."""
    found = {}
    for sample in (one for family in text_string_to_metric_families(exposition) for one in family.samples):
        labels = ",".join(f"{name}={value}" for name, value in sorted(sample.labels.items()))
        found[f"{sample.name}{{{labels}}}" if labels else sample.name] = sample.value
    return found


class Site:
    """`url` is the admin listener that tests use. On a cluster it is not the controller's."""

    def __init__(self, bootstrap: str, urls: Sequence[str]) -> None:
        self.bootstrap = bootstrap
        self.urls = list(urls)
        self.url = urls[0]

    def api(self, path: str, body: object = None) -> Any:
        """Call the admin API, repeating a GET while a leader is being elected. It must succeed."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            status, answer = http(f"{self.url}/api/v1/{path}", body)
            if status != 503 or body is not None or time.monotonic() > deadline:
                assert status == 200, answer
                return answer

    def metric(self, name: str) -> float:
        """The sum of a sample over all nodes."""
        return sum(samples(http(f"{url}/metrics")[1]).get(name, 0) for url in self.urls)

    def cli(self, *words: str, stdin: str | None = None) -> Result:
        """Run the `sealog` command in a thread of this process. Playwright occupies this thread's event loop."""
        arguments = [*words, "-b", self.bootstrap]
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(CliRunner().invoke, main, arguments, stdin, catch_exceptions=False).result()

    def new_topic(self, partitions: int = 1, name: str = "") -> str:
        """Create a topic, and wait until all its partitions can be read."""
        name = name or f"topic-{next(_numbers)}"
        created = self.cli("topic", "create", name, "-p", str(partitions))
        assert created.exit_code == 0, created.output

        def is_served() -> bool:
            status, topic = http(f"{self.url}/api/v1/topics/{name}")
            return status == 200 and all(one["high_watermark"] == 0 for one in topic["partitions"])

        until(is_served, f"leaders of {name}")
        return name

    def producer(self, transactional_id: str | None = None, timeout_ms: int = 60_000) -> Producer:
        """A librdkafka producer; a transactional one is initialized."""
        config = {"bootstrap.servers": self.bootstrap, "log_level": 0}
        if transactional_id is None:
            return Producer(config)
        producer = Producer(
            config | {"transactional.id": transactional_id, "transaction.timeout.ms": timeout_ms}
        )
        producer.init_transactions(TIMEOUT_S)
        return producer

    def write(
        self, producer: Producer, topic: str, values: Sequence[bytes], partition: int = 0, **more: Any
    ) -> None:
        """Produce, and wait until the high watermark covers the records."""
        offsets = []
        for value in values:
            producer.produce(
                topic,
                value,
                partition=partition,
                on_delivery=lambda _, one: offsets.append(one.offset()),
                **more,
            )
        assert producer.flush(TIMEOUT_S) == 0
        path = f"topics/{topic}/messages?partition={partition}&limit=1"
        until(lambda: self.api(path)["high_watermark"] > max(offsets), "the high watermark")

    def commit_offset(self, group: str, topic: str, offset: int, partition: int = 0) -> None:
        """Commit an offset for a group without members."""
        consumer = Consumer({"bootstrap.servers": self.bootstrap, "group.id": group, "log_level": 0})
        try:
            consumer.commit(offsets=[TopicPartition(topic, partition, offset)], asynchronous=False)
        finally:
            consumer.close()


@contextmanager
def single_broker(directory: Path, config: str = "", **options: Any) -> Iterator[tuple[Site, BrokerProcess]]:
    """A single broker with these TOML settings. `options` go to `BrokerProcess`."""
    address = f"127.0.0.1:{free_port()}"
    (directory / "config.toml").write_text(config)
    args = ["--admin-listen", address, "--config", str(directory / "config.toml")]
    with BrokerProcess(directory / "data", args=args, **options) as broker:
        yield Site(broker.address, [f"http://{address}"]), broker


@contextmanager
def three_nodes(directory: Path, config: str = "") -> Iterator[tuple[Site, Brokers]]:
    """A cluster whose nodes are ready. `Site.urls` is indexed by node id."""
    brokers = Brokers(directory)
    brokers.config = config
    brokers.admin_addresses = {node: f"127.0.0.1:{free_port()}" for node in brokers.nodes}
    with brokers:
        site = Site(brokers.bootstrap, [f"http://{address}" for address in brokers.admin_addresses.values()])
        until(lambda: all(http(f"{url}/health/ready")[0] == 200 for url in site.urls), "readiness")
        site.url = site.urls[(brokers.leader() + 1) % 3]
        until(lambda: all(node["status"] == "ready" for node in site.api("cluster")["nodes"]), "all nodes")
        yield site, brokers
