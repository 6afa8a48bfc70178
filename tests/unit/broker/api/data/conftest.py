import pytest

from tests.support.sim.deployment import NODE_COUNTS, Deployment


@pytest.fixture(params=NODE_COUNTS, ids=lambda nodes: f"{nodes}-nodes")
def brokers(request: pytest.FixtureRequest) -> Deployment:
    """A single broker, then a cluster. Both check retention and compaction every second."""
    return Deployment(
        request.param, segment_bytes=1 << 30, retention_check_interval_ms=1_000, compaction_interval_ms=1_000
    )
