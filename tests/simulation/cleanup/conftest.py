import pytest

from tests.simulation.cleanup.world import World


@pytest.fixture(params=[1, 3], ids=["one-node", "three-nodes"])
def world(request: pytest.FixtureRequest) -> World:
    return World(request.param)
