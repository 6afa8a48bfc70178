"""Fixtures for the tests that speak the raw protocol."""

from collections.abc import Callable

import pytest

from tests.support.raw.routing import RoutingKafka
from tests.support.shared_cluster import REPLICAS


@pytest.fixture
def topic(raw: RoutingKafka, unique: Callable[[str], str]) -> Callable[..., str]:
    """Create a topic: topic(partitions=1) -> its name.

    These tests put several partitions into one request, so on a cluster they all have the same leader. That leader is
    not the coordinator.
    """

    def create(partitions: int = 1) -> str:
        name = unique("topic")
        raw.create_topic(name, partitions, replicas=REPLICAS if raw.is_cluster else ())
        return name

    return create
