import pytest

from tests.support.toolchains import require_program


@pytest.fixture(scope="package", autouse=True)
def _programs() -> None:
    require_program("java", "Spark cannot be tested")
    require_program("mvn", "the jars of the table formats cannot be fetched")
