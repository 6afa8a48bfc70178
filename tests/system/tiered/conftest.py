"""One MinIO server for all tests here, and a tiered topic with a long history for those that only read."""

from collections.abc import Iterator
from typing import NamedTuple

import pytest

from bench.systems.minio import MinioProcess
from tests.support.jvm.spark_packages import missing_spark_packages
from tests.support.toolchains import require_minio
from tests.system.tiered.deployment import Deployment, Row, ends_of

if missing_spark_packages():
    collect_ignore = [
        "test_bench.py",
        "test_spark_source.py",
    ]  # tests/system/spark/test_dependencies.py reports this.


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Under pytest-xdist, keep the tests that share the history in one process."""
    for item in items:
        if "tiered_history" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.xdist_group("tiered-history"))


@pytest.fixture(scope="package")
def minio_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MinioProcess]:
    require_minio()
    with MinioProcess(tmp_path_factory.mktemp("minio") / "data") as server:
        yield server


@pytest.fixture
def minio(minio_server: MinioProcess) -> Iterator[MinioProcess]:
    """The shared server, which a test may kill."""
    yield minio_server
    if minio_server.process is None:
        minio_server.start()


class History(NamedTuple):
    """A topic whose offsets below `uploaded_ends` are in the store. The later ones are on the brokers only."""

    deployment: Deployment
    topic: str
    committed: list[Row]
    aborted: list[Row]
    uploaded_ends: list[int]


@pytest.fixture(scope="package", params=[1, 3], ids=["one node", "three nodes"])
def tiered_history(
    request: pytest.FixtureRequest, minio_server: MinioProcess, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[History]:
    with Deployment(tmp_path_factory.mktemp("history"), request.param, minio_server) as deployment:
        deployment.create("orders")
        committed, aborted = deployment.write("orders", range(1_500))
        deployment.upload_all("orders", committed + aborted)
        tail, _ = deployment.write("orders", range(1_500, 1_512))
        yield History(deployment, "orders", sorted(committed + tail), aborted, ends_of(committed + aborted))
