"""New records reuse the offsets of lost ones, and a queue delivers each of them once."""

from __future__ import annotations

import pytest

from broker.backup import lost_ranges
from tests.simulation.backup.site import Site
from tests.simulation.cluster.harness.sim_recovery import go_on_alone
from tests.simulation.queues.scene import OK, Consumer, Scene, Worker
from tests.support.raw.share import ACCEPT
from tests.support.sim.deployment import Deployment
from wire.errors import ErrorCode, KafkaError


def accept_all(scene: Scene) -> dict[int, int]:
    consumer = Consumer(scene)
    acquired = consumer.fetch()
    assert consumer.acknowledge(dict.fromkeys(acquired, ACCEPT)) is OK
    return acquired


def test_after_a_lost_range_is_rebuilt() -> None:
    site = Site(3, repair_damaged_replicas=True)
    site.create("t", assignment=[[2], [1]])
    scene = Scene(site)
    scene.put(2)
    site.back_up()
    scene.put(2)
    assert list(accept_all(scene)) == [0, 1, 2, 3]
    scene.put(1)
    worker = Worker(scene, timeout_ms=900_000)
    assert worker.acknowledge(4) is OK
    site.cluster.replace_disk(2)
    site.until(lambda: "replica_lost" in site.problems() and -1 in site.leaders("t"))
    site.sealog("restore", "--yes", "--lost-ranges", "t")
    scene.advance(200)
    scene.put(4)
    assert (worker.end(), scene.progress()) == (OK, (2, 4))
    assert accept_all(scene) == dict.fromkeys(range(2, 6), 1)
    site.restart()
    assert scene.progress() == (6, 0)

    assert Consumer(scene).heartbeat(-1).error_code is OK
    assert scene.reset(5) is OK
    site.restart()
    assert scene.progress() == (5, 1)


@pytest.mark.parametrize(("failed_step", "end"), [("fill", 2), ("open_to_clients", 4)])
def test_after_a_rebuild_is_resumed_from_an_older_backup(
    failed_step: str, end: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site(3, repair_damaged_replicas=True)
    site.create("t", assignment=[[2], [1]])
    scene = Scene(site)
    scene.put(2)
    older = site.back_up()
    scene.put(2)
    site.back_up()
    assert list(accept_all(scene)) == [0, 1, 2, 3]
    site.cluster.replace_disk(2)
    site.until(lambda: "replica_lost" in site.problems() and -1 in site.leaders("t"))

    async def fail(*_: object, **__: object) -> None:
        raise KafkaError(ErrorCode.kafka_storage_error, "the store failed")

    with monkeypatch.context() as patch:
        patch.setattr(lost_ranges, failed_step, fail)
        site.sealog("restore", "--yes", "--lost-ranges", "t", exit_code=1)
    scene.advance(3_000)  # The replacement range elects a leader.
    site.sealog("restore", "--yes", "--lost-ranges", "t", "--backup", older["id"])
    scene.advance(200)
    scene.put(3)
    assert accept_all(scene) == dict.fromkeys(range(end, end + 3), 1)


def test_after_an_unsafe_recovery() -> None:
    brokers = Deployment(3)
    brokers.create("t", assignment=[[2], [0]])
    scene = Scene(brokers)
    scene.put(2)
    assert list(accept_all(scene)) == [0, 1]
    scene.advance(500)
    go_on_alone(brokers.cluster, 0, replace_lost=True)
    scene.advance(3_000)
    scene.put(3)
    assert accept_all(scene) == {0: 1, 1: 1, 2: 1}


def test_a_shard_grants_nothing_until_it_knows_the_truncations_of_the_leader() -> None:
    """It would later forget the acknowledgements of new records."""
    scene = Scene(Deployment(3))
    scene.put(1)
    consumer, brokers = Consumer(scene), scene.brokers
    leader, coordinator = brokers.node(brokers.leaders("t")[0]), brokers.cluster.coordinator_of("q")
    for node, acquired in (leader, {}), (coordinator, {0: 1}):
        node.topics.get("t").truncations = [[2_000, {0: 0}]]
        assert consumer.fetch(max_wait=1_500) == acquired
