"""Uploads, retention, deletion and layout changes of tiered topics."""

from __future__ import annotations

from collections.abc import Iterable
from unittest.mock import patch

import pytest

from broker.config import topic_settings
from broker.config.broker_config import BrokerConfig
from storage.tiered.jobs import Bucket
from storage.tiered.manifest import deleted_key
from storage.tiered.reader import is_deleted
from storage.tiered.store import StoreError
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.simulation.tiered.world import EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, TIERED, TieredWorld
from tests.support.sim.admin import SET, TOPIC, change
from tests.support.sim.bucket import SimBucket
from tests.support.sim.layout import start_merge
from tests.support.sim.node import batch
from tests.support.sim.producer import fetch_one
from wire.apis import ApiKey
from wire.errors import ErrorCode, KafkaError


def test_an_outage_delays_uploads_and_loses_nothing(world: TieredWorld) -> None:
    world.create_tiered()
    world.bucket.is_down = True
    world.append_mixture(3)
    world.advance(3_000)
    assert world.offset(0, EARLIEST_LOCAL).offset == 0
    assert "remote_write_failed" in world.problems()
    stats = world.node(world.leaders("t")[0]).tiering.stats()
    assert stats.backlog_bytes["t"] > 0 < stats.write_errors
    world.assert_consumers_read()
    world.bucket.heal()
    world.offload()
    world.until(
        lambda: not world.problems(), max_ms=2_000
    )  # The purge of deleted topics backs off separately.
    world.assert_consumers_read()


def test_a_segment_with_an_open_transaction_waits_for_its_outcome(world: TieredWorld) -> None:
    world.create_tiered()
    producer = world.transaction()
    records = world.append(0, 2, producer=producer)
    world.append(1)
    world.seal()
    world.advance(2_000)
    assert world.bucket.names("segments") == []
    world.end(producer, records, commit=False)
    world.offload()
    world.assert_consumers_read()
    world.assert_bucket_matches()


def test_local_retention_by_age_also_seals_an_idle_segment(world: TieredWorld) -> None:
    world.create_tiered({"local.retention.bytes": -1, "local.retention.ms": 3_000})
    world.append(0, 2)
    world.advance(2_000)
    assert world.offset(0, LATEST_TIERED).offset == -1
    world.until(lambda: world.offset(0, EARLIEST_LOCAL).offset == 2, max_ms=3_000)
    world.assert_consumers_read()


def test_a_future_timestamp_does_not_keep_its_segment_local(world: TieredWorld) -> None:
    world.create_tiered({"local.retention.bytes": -1, "local.retention.ms": 2_000, "retention.ms": 2_000})
    world.append(0, timestamp=world.scheduler.now_ms() + 3_000_000)
    world.until(lambda: world.offset(0, EARLIEST_LOCAL).offset == 1, max_ms=6_000)
    world.advance(1_000)
    world.assert_consumers_read()


@pytest.mark.parametrize("size", [1, 3])
def test_a_full_disk_seals_uploads_and_evicts(size: int) -> None:
    world = TieredWorld(
        size, segment_bytes=1 << 30, retention_check_interval_ms=300_000, compaction_interval_ms=300_000
    )
    world.create_tiered({"local.retention.bytes": 100_000})
    world.append(0, 3, size_bytes=200_000)
    for node in world.nodes:
        world.disk(node).free_bytes = BrokerConfig().disk_reserve_bytes - 1
    assert world.produce("t", batch(bytes(1_000_000))).error_code is ErrorCode.kafka_storage_error
    world.until(lambda: not world.is_on_disk(b"0/2:"), max_ms=15_000)
    world.assert_consumers_read()
    paths = world.paths(0)
    world.advance(2_000)
    assert world.paths(0) == paths, "a disk that stays full causes no further rolls"


def test_no_replica_evicts_records_that_one_of_them_cannot_read_from_its_store() -> None:
    world = TieredWorld(3)
    world.create_tiered()
    follower = (world.leaders("t")[0] + 1) % 3
    with patch.object(
        world.node(follower).tiering.workers, "_bucket", Bucket(SimBucket(), world.disk(follower))
    ):
        world.append(0, 3)
        world.seal()
        world.advance(2_000)
        assert (world.offset(0, LATEST_TIERED).offset, world.offset(0, EARLIEST_LOCAL).offset) == (2, 0)
        assert "remote_write_failed" in world.problems()
    world.offload()
    world.until(lambda: not world.problems(), max_ms=2_000)


def test_retention_by_age_deletes_remote_segments_in_offset_order(world: TieredWorld) -> None:
    world.create_tiered()
    now_ms = world.scheduler.now_ms()
    for age_ms in 900_000, 0, 900_000:
        world.append(0, 2, timestamp=now_ms - age_ms)
        world.offload()
    world.append(0, timestamp=now_ms - 900_000)
    world.alter({"retention.ms": 600_000})
    world.advance(2_000)
    world.assert_consumers_read({0: 2})
    # The last record is older than the local retention too, so its segment was sealed and uploaded.
    assert [entry.extents[0].start for entry in world.manifest().entries] == [2, 4, 6]
    assert world.garbage() == set()
    world.alter({"retention.ms": 1})
    world.until(lambda: world.offset(0, EARLIEST).offset == 7 and not world.bucket.names("segments"))
    assert world.manifest().partitions[0].start == 7


def test_retention_by_size_counts_remote_and_local_bytes_per_partition(world: TieredWorld) -> None:
    world.create_tiered()
    world.append(1)
    for _ in range(4):
        world.append(0, 2)
        world.offload()
    world.append(0, 2)
    world.alter({"retention.bytes": 50_000})
    world.until(lambda: len(world.bucket.names("segments", ".log")) == 3)
    world.advance(1_000)
    world.assert_consumers_read({0: 4, 1: 0})
    assert world.node(world.leaders("t")[0]).tiering.stats().remote_bytes["t"] // 9_000 == 5


def test_retention_by_size_counts_a_segment_once_while_it_is_added(world: TieredWorld) -> None:
    world.create_tiered({"retention.bytes": 50_000})
    world.append(0, 2)
    world.offload()
    # The retention check is overdue when the store returns, so one manifest does both.
    world.bucket.is_down = True
    world.append(0, 4)
    world.seal()
    world.advance(2_000)
    world.bucket.heal()
    world.offload()
    world.assert_consumers_read({0: 0})


def test_delete_records_applies_at_once_even_while_the_store_is_down(world: TieredWorld) -> None:
    world.create_tiered()
    for _ in range(3):
        world.append(0, 3)
        world.offload()
    world.assert_consumers_read()
    world.bucket.is_down = True
    world.delete_records(0, 4)
    assert fetch_one(world.leader(), "t", 3).error_code is ErrorCode.offset_out_of_range
    world.restart()
    assert world.offset(0, EARLIEST).offset == 4
    world.bucket.heal()
    world.until(lambda: len(world.bucket.names("segments", ".log")) == 2)
    assert world.manifest().partitions[0].start == 4
    world.assert_consumers_read({0: 4})
    world.assert_bucket_matches()


def test_deleting_a_topic_deletes_its_objects_and_frees_its_name(world: TieredWorld) -> None:
    world.create_tiered()
    world.append(0, 3)
    world.offload()
    directory = world.manifest().directory
    world.bucket.is_down = True
    deleted = world.client().ask(ApiKey.DELETE_TOPICS, 5, topic_names=["t"], timeout=30_000)
    assert deleted.responses[0].error_code is ErrorCode.none
    world.restart()
    world.written.clear()
    world.create_tiered()
    world.append(0, 2, size_bytes=50)
    world.bucket.heal()
    world.offload()
    world.bucket.put(f"{directory}segments/from-a-deposed-leader.log", [b"late"])
    world.until(lambda: not list(world.bucket.keys(directory)))
    world.until(lambda: all(len(world.node(node).tiering.catalog.records) == 1 for node in world.nodes))
    world.assert_consumers_read()


def test_the_remote_log_continues_through_splits_merges_and_new_partitions(world: TieredWorld) -> None:
    world.create_tiered()
    world.append_mixture(2)
    world.offload()
    world.bucket.is_down = True
    world.append_mixture(2)
    world.split(1)
    world.append_mixture(2)
    world.bucket.heal()
    world.offload()
    assert world.manifest().ranges == ((0, 0), (1, 1))
    world.bucket.is_down = True
    world.append_mixture(2)
    merge(world, 0, 1)
    grow = {"name": "t", "count": 3, "assignments": None}
    assert (
        not world.client()
        .ask(ApiKey.CREATE_PARTITIONS, 3, topics=[grow], timeout=30_000)
        .results[0]
        .error_code
    )
    world.advance(1_000)
    world.append_mixture(2, (0, 1, 2))
    world.bucket.heal()
    world.offload()
    world.until(lambda: not world.garbage())
    assert world.manifest().ranges == ((0, 1), (2, 2))
    world.assert_consumers_read()
    world.assert_bucket_matches()


def merge(world: TieredWorld, first: int, last: int) -> None:
    if world.is_cluster:
        layout(world.cluster, "merge", "t", first=first, last=last)
    else:
        start_merge(world.single, first, last).done()
    world.until(lambda: world.partitions(0)[first].log is world.partitions(0)[last].log)
    world.advance(1_000)


def test_a_replica_on_an_empty_disk_copies_only_the_local_tail() -> None:
    world = TieredWorld(3, repair_damaged_replicas=True)
    world.create_tiered()
    world.append_mixture(8)
    world.offload()
    world.append(0)
    world.advance(2_000)
    node = next(node for node in world.nodes if node != world.leaders("t")[0])
    world.cluster.replace_disk(node)
    world.advance(5_000)
    world.cluster.whole()
    assert world.sealed_bytes(node) < 100_000
    assert world.partitions(node)[0].earliest_offset == 0
    error, values, _ = world.cluster.read(node, "t", 0, rack_id="elsewhere")
    assert (error, values) == (ErrorCode.none, world.expected(0, 0, committed=False))


def test_tiering_can_be_switched_on_paused_off_and_on_again(world: TieredWorld) -> None:
    world.create_topic({})
    world.append(0, 10)
    world.delete_records(0, 1)
    world.alter(TIERED)
    world.offload()
    world.alter({"remote.log.copy.disable": "true", "local.retention.bytes": -2})
    world.append(0, 2)
    world.seal()
    world.advance(1_000)
    assert world.offset(0, LATEST_TIERED).offset == 9
    world.assert_consumers_read({0: 1})

    world.alter({"remote.log.copy.disable": "false"})
    world.until(lambda: world.offset(0, LATEST_TIERED).offset == 11)
    refused = change(world.client(), TOPIC, "t", [("remote.storage.enable", SET, "false")])
    assert refused[0] is ErrorCode.invalid_config
    world.alter({"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"})
    world.until(lambda: not world.bucket.names("segments"))
    world.assert_consumers_read({0: 10})

    world.alter(TIERED)
    world.offload()
    world.assert_consumers_read({0: 10})
    world.assert_bucket_matches()


def test_the_manifest_follows_the_settings_and_the_high_watermark(world: TieredWorld) -> None:
    world.create_tiered()
    world.append(1, 2)
    world.alter({"max.message.bytes": 5_000})
    world.until(lambda: world.manifest().config == {**TIERED, "max.message.bytes": "5000"})
    world.until(lambda: world.manifest().partitions[1].high_watermark == 2)
    assert world.manifest().replication_factor == len(world.nodes)
    world.advance(1_000)
    world.bucket.requests.clear()
    world.advance(3_000)
    assert not world.bucket.requests


@pytest.mark.parametrize(
    "settings",
    [
        {"cleanup.policy": "compact"},
        {"cleanup.policy": "compact,delete"},
        {"retention.ms": "1000", "local.retention.ms": "1001"},
        {"retention.bytes": "1000", "local.retention.bytes": "-1"},
        {"remote.log.copy.disable": "true"},
    ],
    ids=str,
)
def test_contradictory_settings_are_refused(settings: dict[str, str]) -> None:
    world = TieredWorld(1)
    assert world.create("other", settings=TIERED | settings) is ErrorCode.invalid_config
    world.create_tiered()
    changes = [(name, SET, value) for name, value in settings.items()]
    assert change(world.client(), TOPIC, "t", changes)[0] is ErrorCode.invalid_config


def test_a_cluster_without_a_shared_store_refuses_tiered_topics() -> None:
    with pytest.raises(KafkaError, match=r"remote_storage\.url"):
        topic_settings.check_tiering(TIERED, BrokerConfig(peers=["1@a:1", "2@b:1", "3@c:1"]), {})


def test_retention_goes_on_while_uploads_fail(world: TieredWorld) -> None:
    def put_unless_large(key: str, chunks: Iterable[bytes]) -> None:
        if key.endswith(".log"):
            raise StoreError("the bucket's quota is exceeded")
        put(key, chunks)

    world.create_tiered()
    world.append(0, 2, timestamp=world.scheduler.now_ms() - 900_000)
    world.offload()
    put = world.bucket.put
    with patch.object(world.bucket, "put", put_unless_large):
        world.append(0)
        world.seal()
        world.alter({"retention.ms": 600_000})
        world.until(lambda: not world.bucket.names("segments"), max_ms=10_000)
        assert "remote_write_failed" in world.problems()
    world.offload()
    world.assert_consumers_read({0: 2})


def test_a_segment_that_is_deleted_during_its_cleanup_job_is_no_failure(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = TieredWorld(1)
    world.create_tiered()
    for _ in range(3):
        world.append(0, 2)
        world.offload()
    world.advance(5_000)
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.mark.parametrize("folder", ["segments", "manifests", "commits"])
def test_a_write_that_arrives_after_the_purge_of_its_topic_is_deleted(
    world: TieredWorld, folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket, put = world.bucket, world.bucket.put
    world.create_tiered(partitions=1)
    world.append(0)
    world.offload()
    (record,) = world.node(0).tiering.catalog.records.values()

    def put_after_purge(key: str, chunks: Iterable[bytes]) -> None:
        if f"/{folder}/" in key and not is_deleted(bucket, record.directory):
            bucket.objects = {deleted_key(record.directory): b""}
        put(key, chunks)

    world.advance(1_000)
    monkeypatch.setattr(bucket, "put", put_after_purge)
    world.append(0)
    world.seal()
    world.until(lambda: is_deleted(bucket, record.directory))
    assert list(bucket.keys(record.directory)) == []
