import pytest

from tests.unit.broker.security.world import World


@pytest.fixture(params=[1, 3], ids=["one node", "three nodes"])
def nodes(request):
    return request.param


@pytest.fixture
def world(nodes):
    return World(nodes)
