import pytest

from tests.simulation.queues.scene import Scene
from tests.support.sim.deployment import Deployment


@pytest.fixture(params=[1, 3], ids=["one-node", "three-nodes"])
def scene(request: pytest.FixtureRequest) -> Scene:
    return Scene(Deployment(request.param))


@pytest.fixture
def single() -> Scene:
    return Scene(Deployment(1))
