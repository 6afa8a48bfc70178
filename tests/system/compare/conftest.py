"""The servers under comparison, started once for all tests here."""

from collections.abc import Iterator

import pytest

from tests.system.compare.servers import Servers


@pytest.fixture(scope="package")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    with Servers(tmp_path_factory.mktemp("compare")) as started:
        yield started
