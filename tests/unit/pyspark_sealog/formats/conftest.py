import uuid
from collections.abc import Iterator

import pytest

from tests.support.schema_registry import apicurio_registry, stub_registry


@pytest.fixture(scope="session", params=["stub", pytest.param("apicurio", marks=pytest.mark.soak)])
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a schema registry."""
    if request.param == "stub":
        with stub_registry() as registry:
            yield registry.url
    else:
        with apicurio_registry(tmp_path_factory.mktemp("registry")) as address:
            yield address


@pytest.fixture
def topic() -> str:
    """A name whose subjects no other test uses."""
    return f"topic-{uuid.uuid4().hex[:12]}"
