"""Broker, client and topic fixtures for the client tests.

Every test that uses `broker` runs twice: on a single broker and on three nodes. Both are started once per test
process. On
three nodes, most combinations of client and scenario are marked `soak`; see `_runs_by_default`.

`SEALOG_TEST_BOOTSTRAP=host:port` uses a running broker instead, which is assumed to be Apache Kafka unless
`SEALOG_TEST_BROKER=sealog` is set. Passing against Kafka validates the scenarios themselves. A test of a deliberate
difference calls `sealog_only(reason)`.
"""

import hashlib
import itertools
import os
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack

import pytest

from tests.support.broker_process import BrokerProcess
from tests.support.campaigns import campaign_seed
from tests.support.left_out import leave_out
from tests.support.raw.kafka import RawKafka
from tests.support.shared_cluster import ENTRY_NODE, SharedCluster
from tests.system.clients.adapters.adapter_confluent import Confluent
from tests.system.clients.adapters.client_adapters import CLIENTS
from tests.system.clients.adapters.driver_process import running
from tests.system.clients.fixtures import Broker, Opened

# A broker outside the suite still has the names of earlier runs.
_run = time.time_ns() if "SEALOG_TEST_BOOTSTRAP" in os.environ else campaign_seed("SEALOG_NAME_SEED")

ONE_NODE, THREE_NODES = "one-node", "three-nodes"
EVERY_CLIENT_ON_THREE_NODES = "test_exactly_once_loop_with_redo"
"""The scenario that uses most of a client: groups, transactions, offsets, and partitions with different leaders."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        params = item.callspec.params if hasattr(item, "callspec") else {}
        if params.get("broker") == THREE_NODES and not _runs_by_default(item, params):
            item.add_marker(pytest.mark.soak)


def _runs_by_default(item: pytest.Item, params: dict[str, object]) -> bool:
    """On three nodes: the raw protocol tests, all scenarios with librdkafka, and one scenario with every client."""
    if item.path.parent.name == "protocol" or item.path.name in (
        "test_client_admin.py",
        "test_large_records.py",
    ):
        return True
    if item.name.startswith(EVERY_CLIENT_ON_THREE_NODES) and params.get("crash") == "abort":
        return True
    return params.get("clients") is Confluent or item.name.startswith("test_an_illegal_topic_name")


@pytest.fixture(params=[ONE_NODE] if "SEALOG_TEST_BOOTSTRAP" in os.environ else [ONE_NODE, THREE_NODES])
def broker(request: pytest.FixtureRequest) -> Iterator[Broker]:
    if request.param == ONE_NODE:
        yield request.getfixturevalue("single_broker")
        return
    cluster: Broker = request.getfixturevalue("three_nodes")
    yield cluster
    # Idle ranges send heartbeats, which would slow down the later tests.
    with cluster.connect() as raw:
        names = [topic.name for topic in raw.call("metadata", 9, topics=None).topics]
        raw.call("delete_topics", 5, topic_names=names, timeout=15_000)


@pytest.fixture(scope="package")
def three_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    with SharedCluster(tmp_path_factory.mktemp("cluster"), "min_insync_replicas = 2") as cluster:
        if cluster.leader() == ENTRY_NODE:
            cluster.restart()
        bootstrap, *others = cluster.address.split(",")
        yield Broker(bootstrap, True, None, tuple(others))


@pytest.fixture(scope="package")
def single_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broker]:
    if bootstrap := os.environ.get("SEALOG_TEST_BOOTSTRAP"):
        is_sealog = os.environ.get("SEALOG_TEST_BROKER", "kafka") == "sealog"
        yield Broker(bootstrap, is_sealog, None)
        return
    with BrokerProcess(tmp_path_factory.mktemp("broker") / "data") as server:
        assert server.process is not None
        yield Broker(server.address, True, server.process.pid)
        server.sigterm()


@pytest.fixture
def sealog_only(broker: Broker) -> Callable[[str], None]:
    """Call this first in a test of a deliberate difference. Against Apache Kafka, the test is skipped and reported."""

    def check(reason: str) -> None:
        if not broker.is_sealog:
            leave_out("left out: sealog differs from Apache Kafka here on purpose", reason)

    return check


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the drivers' stderr to the report of a failed test."""
    report = yield
    if report.failed:
        report.sections += [(f"stderr of {driver.name}", driver.stderr_tail()) for driver in running]
    return report


@pytest.fixture
def unique(request: pytest.FixtureRequest) -> Callable[[str], str]:
    """Names that no other test uses. They are the same in each default run, because a name selects its coordinator."""
    test = hashlib.sha256(f"{_run} {request.node.nodeid}".encode()).hexdigest()[:10]
    numbers = itertools.count(1)
    return lambda word: f"{word}-{test}-{next(numbers)}"


@pytest.fixture
def raw(broker: Broker) -> Iterator[RawKafka]:
    with broker.connect() as connection:
        yield connection


@pytest.fixture
def topic(raw: RawKafka, unique: Callable[[str], str]) -> Callable[..., str]:
    """Create a topic: topic(partitions=1) -> its name."""

    def create(partitions: int = 1) -> str:
        name = unique("topic")
        raw.create_topic(name, partitions)
        return name

    return create


@pytest.fixture(params=CLIENTS, ids=lambda client: client.name)
def clients(request: pytest.FixtureRequest, broker: Broker) -> Iterator[Opened]:
    with ExitStack() as stack:
        yield Opened(request.param(broker.bootstrap), stack)
