"""One broker and one small Spark session, shared by all tests here because a session takes seconds to start.

Without Java or PySpark the tests are skipped and listed. With SEALOG_REQUIRE_TOOLCHAINS=1 they fail instead.
"""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.broker_process import BrokerProcess
from tests.support.jvm.spark_packages import missing_spark_packages
from tests.support.shared_cluster import SharedCluster
from tests.support.toolchains import require_program

if missing_spark_packages():
    collect_ignore = [
        path.name for path in Path(__file__).parent.glob("test_*.py") if path.name != "test_dependencies.py"
    ] + ["tables"]
else:
    from pyspark.sql import SparkSession

    from tests.system.spark.harness.jars import shared_session_settings
    from tests.system.spark.harness.topics import Topics
    from tests.system.spark.session import make_session


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Under pytest-xdist, keep the tests that share an expensive fixture in one process."""
    for item in items:
        fixtures = getattr(item, "fixturenames", ())
        if "spark" in fixtures:
            item.add_marker(pytest.mark.xdist_group("spark"))
        elif "spark_bootstrap" in fixtures:
            item.add_marker(pytest.mark.xdist_group("spark-without-jvm"))


@pytest.fixture(scope="session")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    with BrokerProcess(tmp_path_factory.mktemp("spark") / "data") as server:
        yield server


@pytest.fixture
def own_broker(tmp_path: Path) -> Iterator[BrokerProcess]:
    """A broker for one test, which may kill it or use fixed topic names."""
    with BrokerProcess(tmp_path / "data") as server:
        yield server


@pytest.fixture(scope="package", params=["one node", "three nodes"])
def spark_bootstrap(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    """The bootstrap servers of a single broker, then of a cluster."""
    if request.param == "one node":
        yield request.getfixturevalue("broker").address
    else:
        with SharedCluster(tmp_path_factory.mktemp("spark-cluster")) as cluster:
            yield cluster.bootstrap


@pytest.fixture
def admin(spark_bootstrap: str) -> "Iterator[Topics]":
    """Like `topics`, but runs the test on one node and on three."""
    with Topics(spark_bootstrap) as topics:
        yield topics


@pytest.fixture(scope="session")
def spark(tmp_path_factory: pytest.TempPathFactory) -> "Iterator[SparkSession]":
    require_program("java", "Spark cannot be tested")
    # Jars cannot be added later, and the tests of tables and of the Kafka connector use the same SparkSession.
    settings = shared_session_settings() if shutil.which("mvn") else {}
    session = make_session("local[2,4]", tmp_path_factory.mktemp("warehouse"), **settings)
    yield session
    session.stop()


@pytest.fixture
def topics(broker: BrokerProcess) -> "Iterator[Topics]":
    with Topics(broker.address) as topics:
        yield topics


@pytest.fixture
def sealog(topics: "Topics") -> Callable[..., dict[str, str]]:
    """Builds the options of a source or sink on the shared broker: `sealog(subscribe="t")`."""
    return topics.options
