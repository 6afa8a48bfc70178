"""Tiered storage when a cluster loses a leader, a file or its majority."""

from __future__ import annotations

from functools import partial
from typing import Any

from tests.simulation.cluster.harness.sim_recovery import go_on_alone
from tests.simulation.tiered.world import EARLIEST_LOCAL, LATEST_TIERED, TieredWorld
from wire.apis import ApiKey
from wire.errors import ErrorCode


def test_a_deposed_leader_cannot_harm_the_objects_of_its_successor() -> None:
    world = TieredWorld(3)
    world.create_tiered()
    old = world.leaders("t")[0]
    workers = world.node(old).tiering.uploader._workers
    jobs: list[Any] = []

    def record(write: Any, job: Any, done: Any) -> None:
        jobs.append(job)
        write(job, done)

    workers.write = partial(record, workers.write)
    world.append_mixture(2)
    world.offload()
    world.advance(1_000)
    world.bucket.is_down = True
    world.append_mixture(2)
    world.advance(2_000)
    world.cluster.isolate(old)
    world.advance(3_000)
    world.bucket.heal()
    world.advance(3_000)
    world.cluster.heal()
    world.cluster.whole()
    world.append_mixture(2)
    world.offload()
    world.until(lambda: not world.garbage())
    before = dict(world.bucket.objects)

    # Every job that the old leader ever started runs once more, as if its process had been frozen.
    assert {job.func.__name__ for job in jobs} >= {"upload", "stage_update", "publish", "sweep"}
    for job in jobs:
        workers.read(job, lambda _: None)
    world.advance(10)
    assert before.items() <= world.bucket.objects.items()
    world.assert_bucket_matches()
    world.assert_consumers_read()


def test_a_damaged_local_file_is_repaired_and_never_uploaded() -> None:
    world = TieredWorld(3, repair_damaged_replicas=True)
    world.create_tiered()
    world.bucket.is_down = True
    world.append(0, 3)
    world.seal()
    leader = world.leaders("t")[0]
    disk, path = world.disk(leader), world.paths(leader)[0]
    disk.overwrite(path, disk.content(path).index(b"0/1:") + 100, b"y")
    world.bucket.heal()
    world.until(lambda: all(world.partitions(node)[0].log_start_offset == 3 for node in world.nodes))
    world.cluster.whole()
    world.assert_consumers_read()


def recovered(*, misses_records: bool) -> TieredWorld:
    """Return a cluster of one whose node was cut off while the others committed further manifests."""
    world = TieredWorld(3)
    world.create_tiered()
    world.append(0, 3)
    world.offload()
    survivor = next(node for node in world.nodes if node not in (world.controller, world.leaders("t")[0]))
    world.cluster.isolate(survivor)
    version = world.manifest().version
    if misses_records:
        world.append(0, 2)
        world.seal()
        world.until(lambda: world.offset(0, LATEST_TIERED).offset == 4)
    else:
        world.alter({"max.message.bytes": 500_000})
    world.until(lambda: world.manifest().version > version and not world.garbage())
    world.cluster.heal()
    go_on_alone(world.cluster, survivor)
    world.nodes = [survivor]
    world.advance(2_000)
    return world


def test_an_unsafe_recovery_continues_from_the_newest_manifest() -> None:
    world = recovered(misses_records=False)
    world.append(0, 2)
    world.offload()
    world.assert_consumers_read()
    world.assert_bucket_matches()
    assert "remote_write_failed" not in world.problems()


def test_an_unsafe_recovery_that_reuses_uploaded_offsets_leaves_the_bucket_alone() -> None:
    world = recovered(misses_records=True)
    before = dict(world.bucket.objects)
    world.write(0, (None, b"at offset 3 again"))
    world.seal()
    world.advance(3_000)
    assert world.offset(0, EARLIEST_LOCAL).offset == 3
    assert "remote_write_failed" in world.problems()
    deleted = world.client().ask(ApiKey.DELETE_TOPICS, 5, topic_names=["t"], timeout=30_000)
    assert deleted.responses[0].error_code is ErrorCode.none
    world.until(lambda: not world.node(world.nodes[0]).tiering.catalog.records)
    assert world.bucket.objects == before
    world.assert_bucket_matches()
