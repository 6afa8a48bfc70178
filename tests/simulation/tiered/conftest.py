import pytest

from tests.simulation.tiered.world import TieredWorld


@pytest.fixture(params=[1, 3], ids=["one-node", "three-nodes"])
def world(request: pytest.FixtureRequest) -> TieredWorld:
    return TieredWorld(request.param)
