import pytest

from tests.support.sim.deployment import Deployment


@pytest.fixture(params=[1, 3], ids=["one-node", "three-nodes"])
def brokers(request: pytest.FixtureRequest) -> Deployment:
    return Deployment(request.param)


@pytest.fixture
def three() -> Deployment:
    return Deployment(3)
