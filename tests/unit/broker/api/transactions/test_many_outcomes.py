"""A segment can be deleted even if its aborted ranges do not fit in one batch of the metadata store."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.sim.admin import SET, TOPIC, change, delete_records, delete_topic, run_iterations
from tests.support.sim.layout import seal, segment_paths
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic, list_offset, read_all
from txn import keys
from txn.store import Options
from wire.errors import ErrorCode

ABORTS = 260
BATCH_BYTES = 12_000


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> SimNode:
    """A sealed segment whose aborted-range keys exceed one store batch. The topic "other" must stay unaffected."""
    monkeypatch.setattr("broker.app.node.Options", partial(Options, max_batch_bytes=BATCH_BYTES))
    for module in ("resolution", "outcomes"):
        monkeypatch.setattr(f"txn.coordinator.{module}.BATCH_OPS", 50)
    world = SimNode(retention_check_interval_ms=1_000, producer_id_expiration_ms=60_000)
    create_topic(world.client(), "t")
    create_topic(world.client(), "other")
    producer = Producer(world.client(), "p")
    producer.init()
    for number in range(ABORTS):
        producer.send("t", {0: [b"%d" % number]})
        if number < 3:
            producer.send("other", {0: [b"%d" % number]})
        producer.end(commit=number % 100 == 2)
    world.scheduler.advance(5_000)
    assert len("".join(path for path, _ in world.node.store.scan(keys.ABORTED))) > BATCH_BYTES
    seal(world)
    return world


def aborted(world: SimNode) -> int:
    return world.node.store.count(keys.ABORTED)


def assert_only_others_are_left(world: SimNode) -> None:
    assert aborted(world) == 2
    assert world.node.store.count(keys.RESOLVED) == 1
    assert read_all(world.client(), "other")[0] == [b"2"]


def test_deleting_the_topic(world: SimNode) -> None:
    assert delete_topic(world.client(), "t") is ErrorCode.none
    world.scheduler.advance(1_000)
    assert_only_others_are_left(world)


def test_deleting_the_records(world: SimNode) -> None:
    assert delete_records(world.client(), "t", {0: ABORTS - 10}) == {0: (ErrorCode.none, ABORTS - 10)}
    run_iterations(world, 20)
    assert aborted(world) == 2 + 10
    world.scheduler.advance(5_000)
    assert read_all(world.client(), "t") == ([], ABORTS)


def test_retention(world: SimNode) -> None:
    assert change(world.client(), TOPIC, "t", [("retention.bytes", SET, "0")])[0] is ErrorCode.none
    world.scheduler.advance(3_000)
    assert list_offset(world.client(), "t", at=-2) == ABORTS
    # Once the producers expire, the segment that was kept to restore their state is deleted too.
    world.scheduler.advance(120_000)
    assert len(segment_paths(world)) == 2
    assert_only_others_are_left(world)


@pytest.mark.parametrize("turn", [1, 7, 10])
def test_interrupted_deletion_is_completed_after_a_restart(world: SimNode, turn: int) -> None:
    assert delete_topic(world.client(), "t") is ErrorCode.none
    run_iterations(world, turn)
    between = aborted(world)
    world.cut_power(keep="none") if turn == 7 else world.kill()
    world.scheduler.advance(5_000)
    assert_only_others_are_left(world)
    assert between <= ABORTS
