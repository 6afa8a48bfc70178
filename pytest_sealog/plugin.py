"""The fixtures and the marker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from pytest_sealog.process import SealogBroker


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "sealog(**settings): broker settings for the sealog_broker fixture")


@pytest.fixture
def sealog_broker(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SealogBroker]:
    """An empty broker for this test alone. Connect to its `bootstrap_servers`.

    `@pytest.mark.sealog(num_partitions=3)` on the test, its class or its module changes the broker's settings.
    """
    settings: dict[str, object] = {}
    for marker in request.node.iter_markers("sealog"):
        settings = {**marker.kwargs, **settings}  # The closest marker comes first.
    with SealogBroker(tmp_path_factory.mktemp("sealog"), settings) as broker:
        yield broker


@pytest.fixture(scope="session")
def sealog_broker_factory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., SealogBroker]]:
    """A function that starts a broker with the given settings, for fixtures of a wider scope.

    The brokers run until the end of the session.
    """
    with ExitStack() as brokers:
        yield lambda **settings: brokers.enter_context(
            SealogBroker(tmp_path_factory.mktemp("sealog"), settings)
        )
