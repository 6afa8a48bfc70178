"""What a backup holds, what it uploads, and what protects its objects."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch
from uuid import uuid4

import pytest

from broker.config.broker_config import BackupConfig
from storage.tiered import backups, jobs
from tests.simulation.backup.site import Site, sizes
from tests.simulation.tiered.world import GRACE_MS
from tests.support.campaigns import campaign_size
from tests.support.sim.admin import delete_topic
from tests.support.sim.bucket import SimWorkers
from wire.admin.backups import CreateBackup
from wire.apis import ApiKey
from wire.errors import ErrorCode

COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0, "delete.retention.ms": 0}


def restored(site: Site, *args: str) -> Site:
    new = Site(1, site)
    new.restore(*args)
    return new


@contextmanager
def backup_held_after_its_snapshot(site: Site) -> Iterator[None]:
    held, write = [], SimWorkers.write

    def hold_copies(workers, job, done) -> None:
        if getattr(job, "func", None) is jobs.copy:
            held.append((workers, job, done))
        else:
            write(workers, job, done)

    request = CreateBackup(token=uuid4())
    with patch.object(SimWorkers, "write", hold_copies):
        assert site.ask_private(ApiKey.SEALOG_BACKUP, request).progress.step.startswith("copying")
        yield
    for arguments in held:
        write(*arguments)
    while (response := site.ask_private(ApiKey.SEALOG_BACKUP, request)).progress:
        pass
    assert response.error_code is ErrorCode.none, response


@sizes
@pytest.mark.parametrize("commit", [True, False])
def test_a_later_backup_has_the_outcome_of_a_transaction_that_was_open(size: int, commit: bool) -> None:
    site = Site(size)
    site.create_topic({}, partitions=1)
    site.put(0, *[b"a"] * 8)
    producer = site.transaction()
    site.put(0, b"open", producer=producer)
    site.put(0, b"b")
    first = site.back_up()["id"]
    without = [dict.fromkeys(range(8), b"a") | {9: b"b"}]
    site.finish(producer, commit=commit)
    site.back_up()
    assert restored(site).contents() == site.contents()
    assert restored(site, "--backup", first).contents() == without


def test_frequent_backups_upload_little_and_leave_few_objects_and_no_small_segments() -> None:
    site = Site(1, backup=BackupConfig(keep=1), segment_bytes=1 << 20)
    site.create_topic({})
    uploaded = 0
    for number in range(32):
        site.append(number % 2)
        uploaded += (backup := site.back_up())["uploaded_bytes"]
        assert len(site.backup_segments()) <= 5
    assert uploaded < 4 * backup["size_bytes"]
    assert site.back_up()["uploaded_bytes"] == 0
    assert site.back_up("--full")["uploaded_bytes"] == backup["size_bytes"]
    assert len(site.paths(0)) == len(site.backup_ids()) == 1
    assert restored(site).contents() == site.contents()


@sizes
def test_a_backup_reuses_objects_across_rolls_splits_and_restarts(size: int) -> None:
    site = Site(size)
    site.create_topic({})
    site.append_mixture(2)
    site.back_up()
    site.split(1)
    site.restart()
    site.put(1, b"new")
    assert 0 < site.back_up()["uploaded_bytes"] < 100
    assert restored(site).contents() == site.contents()


@sizes
def test_a_deleted_key_does_not_return_from_an_earlier_backup(size: int) -> None:
    site = Site(size)
    site.create_topic(COMPACTED, partitions=1)
    site.put(0, b"a-deleted", b"b")
    site.seal()
    site.back_up()
    site.write(0, (b"a", None))
    site.put(0, b"c")
    site.seal()
    site.until(lambda: site.contents() == [{1: b"b", 3: b"c"}])
    site.back_up()
    assert restored(site).contents() == [{1: b"b", 3: b"c"}]


@sizes
def test_records_that_are_deleted_or_compacted_during_a_backup_are_in_it(size: int) -> None:
    site = Site(size)
    site.create_topic({}, name="first", partitions=1)
    site.put(0, b"is copied first", name="first")
    site.create_topic(COMPACTED | {"cleanup.policy": "compact,delete"})
    producer = site.transaction()
    site.put(0, b"aborted", producer=producer)
    site.finish(producer, commit=False)
    site.put(0, b"purged")
    site.put(1, b"k-old")
    with backup_held_after_its_snapshot(site):
        site.put(1, b"k-new")
        site.seal()
        site.seal()
        site.delete_records(0, 2)
        site.advance(2_000)
    assert restored(site).contents() == [{1: b"purged"}, {0: b"k-old"}]
    site.until(lambda: not site.is_on_disk(b"k-old") and not site.is_on_disk(b"purged"))


@sizes
def test_a_backup_survives_a_split_and_the_deletion_of_another_topic(size: int) -> None:
    site = Site(size)
    for name in "t", "gone":
        site.create_topic({}, name=name)
        site.put(1, b"a", name=name)
    with backup_held_after_its_snapshot(site):
        delete_topic(site.client(), "gone")
        site.split(1)
    new = Site(1, site)
    assert new.restore() == {"t": "restored"}
    assert new.contents() == [{}, {0: b"a"}]


@sizes
@pytest.mark.parametrize("removal", ["retention", "DeleteRecords", "deletion"])
def test_tiered_objects_are_shared_and_stay_for_as_long_as_a_backup_needs_them(
    size: int, removal: str
) -> None:
    site = Site(size)
    site.create_tiered(partitions=1)
    site.append_mixture(2, (0,))
    site.evict()
    site.put(0, b"tail")
    expected, shared = site.contents(), site.tiered_segments()
    with backup_held_after_its_snapshot(site):
        if removal == "retention":
            site.alter({"retention.ms": 1})
        elif removal == "DeleteRecords":
            site.delete_records(0, 9)
        site.advance(1_500)
    if removal == "deletion":
        delete_topic(site.client(), "t")
        site.advance(GRACE_MS)
    site.advance(1_500)
    (backup,) = site.json("backup", "list")
    assert backup["uploaded_bytes"] < 100
    assert restored(site, "-c", "retention.ms=-1").contents() == expected
    site.sealog("backup", "delete", "--yes", backup["id"])
    assert not any(key.startswith("backups/") for key in site.bucket.objects)
    site.until(lambda: site.bucket.objects.keys().isdisjoint(shared))


@sizes
def test_backups_are_scheduled_limited_and_monitored(size: int) -> None:
    site = Site(size, backup=BackupConfig(interval_ms=1_000, keep=2))
    site.advance(1_500)
    assert site.backup_ids() == [], "an empty cluster may be waiting for its restore"
    site.create_topic({})
    site.advance(4_000)
    assert len(site.backup_ids()) == 2
    site.bucket.is_down = True
    site.until(lambda: "backup_failed" in site.problems())
    last_ms = site.node(0).monitor.describe_node().last_backup_ms
    site.bucket.heal()
    site.until(lambda: not site.problems())
    assert site.node(0).monitor.describe_node().last_backup_ms > last_ms


def test_a_segment_of_many_blocks_and_more_offsets_than_fit_in_a_message_are_restored() -> None:
    site = Site(1, segment_bytes=1 << 30)
    site.create_topic({}, partitions=1)
    site.append(0, 12, size_bytes=900_000)
    producer, groups = site.transaction(), [f"group {number}" for number in range(12)]
    for offset, group in enumerate(groups):
        site.send_offset(producer, offset, group=group)
    site.finish(producer)
    with (
        patch("broker.snapshots.watches.PAGE_RECORDS", 5),
        patch("broker.backup.restore.RECORDS_PER_BATCH", 2),
    ):
        site.back_up()
        new = restored(site)
    assert new.contents() == site.contents()
    assert [new.group_offset(group) for group in groups] == list(range(12))


def test_verify_names_damaged_and_missing_objects_and_a_new_backup_replaces_them() -> None:
    site = Site(1)
    site.create_topic({})
    site.put(0, b"value")
    site.back_up()
    assert "is intact" in site.sealog("backup", "verify").stdout
    (key,) = site.backup_segments()
    site.bucket.objects[key] = site.bucket.objects[key].replace(b"value", b"vAlue")
    assert f"{key} does not match its checksum" in site.refusal("backup", "verify")
    del site.bucket.objects[key]
    assert f"{key} does not exist" in site.refusal("backup", "verify")
    site.back_up()
    site.sealog("backup", "verify")


@pytest.mark.parametrize("fault", ["cut_power", "replace_disk"])
def test_a_backup_names_an_offline_range_and_keeps_the_earlier_backup(fault: str) -> None:
    site = Site(3, backup=BackupConfig(keep=1), repair_damaged_replicas=True)
    other = (site.controller + 1) % 3
    site.create("orders", assignment=[[other]])
    site.put(0, b"a", name="orders")
    site.back_up()
    getattr(site.cluster, fault)(other)
    site.advance(3_000)
    with patch("broker.backup.service.SNAPSHOT_TIMEOUT_MS", 1_000):
        assert re.search("every topic: .*orders.* has no leader", site.refusal("backup", "create"))
    assert restored(site).contents("orders") == [{0: b"a"}]


def test_a_sweep_does_not_fail_over_a_backup_that_is_being_deleted() -> None:
    site = Site(1)
    site.create_topic({})
    site.put(0, b"a")
    cluster_id, listed = site.back_up()["cluster_id"], list(site.bucket.objects)
    site.sealog("backup", "delete", "--yes", *site.backup_ids())
    with patch.object(site.bucket, "keys", lambda prefix: [key for key in listed if key.startswith(prefix)]):
        assert backups.needed_of_topic(site.bucket, cluster_id, site.node(0).topics.get("t").id) == set()


def test_a_backup_fails_if_the_nodes_do_not_share_their_store() -> None:
    site = Site(3)
    other = (site.controller + 1) % 3
    site.create("t", assignment=[[other]])
    site.node(other).tiering.workers._bucket = jobs.Bucket(type(site.bucket)(), site.disk(other))
    assert "does not exist" in site.refusal("backup", "create")
    assert site.backup_ids() == []


@pytest.mark.parametrize("seed", range(campaign_size("SEALOG_BACKUP_SEEDS", 1, soak=30)))
def test_every_listed_backup_stays_valid_through_node_and_store_faults(seed: int) -> None:
    rng, site = random.Random(seed), Site(3, backup=BackupConfig(interval_ms=200, keep=2))
    site.bucket.random.seed(seed)
    site.create_tiered(partitions=1)
    site.create_topic({}, name="u", partitions=1)
    site.back_up()
    for number in range(5):
        site.bucket.failure_rate, site.bucket.max_delay_ms = rng.choice([0, 0.02, 0.1]), 30
        producer = site.transaction()
        for name in "tu":
            site.put(0, b"%d" % number, name=name, producer=producer)
            site.advance(rng.randrange(400))
        site.finish(producer)
        site.seal()
        site.advance(rng.randrange(400))
        # An isolated controller still reaches the store.
        fault = rng.choice([site.cluster.cut_power, site.cluster.isolate])
        fault(rng.choice([site.controller, rng.randrange(3)]))
        site.advance(rng.randrange(1_500))
        site.cluster.heal()
        site.advance(2_000)
        copy = Site(1, site)
        copy.bucket.objects = dict(site.bucket.objects)
        for backup_id in copy.backup_ids():
            copy.sealog("backup", "verify", backup_id)
        assert copy.restore() == {"t": "restored", "u": "restored"}
        assert copy.contents("t") == copy.contents("u")
    site.bucket.heal()
    site.back_up()
    assert restored(site).contents("u") == site.contents("t")
    assert site.bucket.overwritten == []
