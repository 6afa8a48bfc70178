"""`sealog restore` against simulated brokers. tests/system/tiered/ runs it against real ones and MinIO."""

from __future__ import annotations

from unittest.mock import patch
from uuid import uuid4

import pytest

from broker.cli.offline.check import check_node
from broker.config.security_config import SecurityConfig
from broker.security.caller import Caller
from broker.security.records import ACLS, QUOTAS, USERS
from storage.recovery.check import check_directory
from tests.simulation.backup.site import Site, sizes
from tests.simulation.tiered.world import GRACE_MS, TIERED
from tests.support.sim import admin
from tests.support.sim.node import batch
from tests.support.sim.producer import Producer, produce_fields
from txn.ledger import Resource
from wire.admin import layouts, multi_producer
from wire.admin.backups import Restore
from wire.apis import ApiKey
from wire.errors import ErrorCode

GROUP = 32
"""The type of a consumer group in IncrementalAlterConfigs."""
UPLOADED = [{0: b"a", 1: b"b", 2: b"c"}, {0: b"d"}]
ALL = [UPLOADED[0], {0: b"d", 1: b"e", 2: b"f"}]
sources = pytest.mark.parametrize("has_backup", [True, False], ids=["backup", "tiered"])


def old_site(size: int = 1, *, has_backup: bool = True, replicas: list[int] | None = None) -> Site:
    """Tiered storage has `UPLOADED` of the topic "t", and the backup `ALL`."""
    site = Site(size, repair_damaged_replicas=True)
    site.create("t", assignment=[replicas or site.nodes] * 2, settings=TIERED)
    site.put(0, b"a", b"b", b"c")
    site.put(1, b"d")
    site.evict()
    site.put(1, b"e", b"f")
    site.until(lambda: site.manifest().partitions[1].high_watermark == 3)
    if has_backup:
        site.back_up()
    return site


def exists(site: Site, name: str = "t") -> bool:
    return site.metadata(name).error_code is not ErrorCode.unknown_topic_or_partition


@pytest.mark.parametrize(("old_size", "size"), [(1, 3), (3, 1), (3, 3)])
def test_a_cluster_is_restored_with_whole_transactions_and_their_offsets(old_size: int, size: int) -> None:
    old = Site(old_size)
    old.create_tiered(partitions=1)
    old.create_topic({"cleanup.policy": "compact"}, name="u", partitions=1)
    still_open, producer = old.transaction("open"), old.transaction()
    for name in "tu":
        old.put(0, b"open", name=name, producer=still_open)
    for value, offset in (b"committed", 1), (b"aborted", 2):
        for name in "tu":
            old.put(0, value, name=name, producer=producer)
        old.send_offset(producer, offset)
        old.finish(producer, commit=value == b"committed")
    old.send_offset(still_open, 3)
    old.back_up()
    old.finish(still_open)

    new = Site(size, old, coordinator_shards=4)
    assert new.restore() == {"t": "restored", "u": "restored"}
    new.evict()
    new.restart()
    assert new.contents("t") == new.contents("u") == [{1: b"committed"}]
    assert new.group_offset() == 1
    assert len(new.replicas("u")[0]) == size
    assert admin.describe(new.client(), admin.TOPIC, "u")["cleanup.policy"].value == "compact"
    producer.client = new.coordinator(producer.name)
    assert producer.end() is ErrorCode.invalid_producer_id_mapping
    assert new.transaction().producer_id > max(producer.producer_id, still_open.producer_id)
    new.put(0, b"next", name="u")
    assert new.restore() == {"t": "present", "u": "present"}
    third = Site(1, new)
    newest = new.back_up()["id"]
    assert "backups of several clusters" in third.refusal("restore")
    third.restore("--backup", newest)
    assert third.contents("u") == [{1: b"committed", 3: b"next"}]


@sizes
def test_users_acls_quotas_settings_and_sinks_are_restored_once(size: int) -> None:
    def records(site: Site) -> list[dict]:
        prefixes = USERS, ACLS, QUOTAS, "/broker-config/"
        return [{key: one.value for key, one in site.node(0).metadata.view.scan(at)} for at in prefixes]

    def commit_batch(site: Site) -> multi_producer.Response:
        client = site.coordinator("a/sink")
        request = multi_producer.Commit(sink="a/sink", batch=7, attempt="a", members=())
        return client.wait(client.send_private(ApiKey.SEALOG_MULTI_PRODUCER, request))

    security = SecurityConfig(authorization=True, super_users=("User:ANONYMOUS",))
    old = Site(1, security=security)
    old.sealog("user", "set", "alice", "--password-stdin", answer="a long password\n")
    old.sealog("acl", "add", "--principal", "alice", "--operation", "read", "--topic", "t")
    old.sealog("quota", "set", "--user", "alice", "--producer-byte-rate", "1000")
    admin.change(old.client(), admin.BROKER, "", [("log.retention.ms", admin.SET, "7000000")])
    assert not commit_batch(old).repeated
    old.back_up()
    new = Site(size, old, security=security)
    new.restore()
    assert all(records(old))
    assert records(new) == records(old)
    assert commit_batch(new).repeated
    new.sealog("user", "delete", "alice", "--yes")
    new.restore()
    assert records(new)[0] == {}


@sizes
def test_what_is_restored_is_charged_to_its_owners_but_a_copy_is_not(size: int) -> None:
    def usage(site: Site) -> list[int]:
        ledgers = [site.node(node).access.ledger for node in site.nodes]
        resources = "partitions", "groups", "offset_bytes", "group_settings", "sinks"
        return [sum(one.held(Resource(name), "User:alice") for one in ledgers) for name in resources]

    old = Site(1)
    with patch.object(Caller, "owner", "User:alice"):
        old.create_topic({})
        producer = old.transaction()
        old.send_offset(producer, 0)
        old.finish(producer)
        admin.change(old.client(), GROUP, "g", [("consumer.session.timeout.ms", admin.SET, "50000")])
        old.ask_private(ApiKey.SEALOG_MULTI_PRODUCER, multi_producer.Commit(sink="s", members=()))
    admin.grow(old.client(), "t", 3)
    old.back_up()
    new = Site(size, old)
    new.restore()
    assert all(usage(old))
    assert usage(new) == usage(old)
    new.restore("t", "--as", "copy")
    assert usage(new) == usage(old)


def test_dynamic_settings_are_added_to_those_of_the_new_cluster_and_count_for_the_warnings() -> None:
    def change(site: Site, name: str, value: str) -> None:
        admin.change(site.client(), admin.BROKER, "", [(name, admin.SET, value)])

    old = old_site(has_backup=False)
    change(old, "log.retention.ms", "10000")
    change(old, "message.max.bytes", "5000")
    old.back_up()
    new = Site(1, old)
    change(new, "message.max.bytes", "6000")
    new.advance(20_000)
    assert "exceed retention.ms" in new.sealog("restore", "--yes").stderr
    settings = {name: one.value for name, one in admin.describe(new.client(), admin.BROKER, "").items()}
    assert settings == {"log.retention.ms": "10000", "message.max.bytes": "6000"}


@sizes
def test_a_sink_learns_the_former_ids_only_of_topics_that_were_restored_with_it(size: int) -> None:
    def former_ids(site: Site) -> tuple:
        client = site.coordinator("s")
        request = multi_producer.Describe(sink="s", topic_ids=(site.node(0).topics.get("t").id,))
        return client.wait(client.send_private(ApiKey.SEALOG_MULTI_PRODUCER, request)).former_ids

    first = old_site()
    second = Site(1, first)
    second.restore()
    third, backup_id = Site(size, second), second.back_up()["id"]
    third.restore("--backup", backup_id)
    assert former_ids(third) == tuple((site.node(0).topics.get("t").id,) for site in (second, first))
    admin.delete_topic(third.client(), "t")
    third.restore("t", "--backup", backup_id)
    assert former_ids(third) == ()


@sizes
@sources
def test_a_rehearsal_never_changes_its_source_and_does_not_depend_on_it(size: int, has_backup: bool) -> None:
    live = old_site(has_backup=has_backup)
    before = dict(live.bucket.objects)
    rehearsal = Site(size, live)
    rehearsal.restore()
    rehearsal.evict()
    for key in before:
        assert rehearsal.bucket.objects.pop(key) == before[key]
    assert rehearsal.contents() == (ALL if has_backup else UPLOADED)
    rehearsal.bucket.objects.update(before)
    if has_backup:
        assert "never deletes" in rehearsal.refusal("backup", "delete", "--yes", *live.backup_ids())
    admin.delete_topic(rehearsal.client(), "t")
    rehearsal.until(lambda: not rehearsal.node(0).tiering.catalog.records)
    assert before.items() <= live.bucket.objects.items()
    live.evict()
    assert live.contents() == ALL


@sources
def test_a_missing_object_is_named_before_anything_is_restored(has_backup: bool) -> None:
    new = Site(1, old_site(has_backup=has_backup))
    (key,) = new.tiered_segments()
    del new.bucket.objects[key]
    assert key in new.refusal("restore", "--yes")
    assert not exists(new)


@sizes
def test_a_deleted_topic_is_restored_with_its_offsets_also_under_another_name(size: int) -> None:
    site = old_site(size, has_backup=False)
    producer = site.transaction()
    site.send_offset(producer, 2)
    site.finish(producer)
    site.back_up()
    assert site.restore() == {"t": "present"}
    admin.delete_topic(site.client(), "t")
    site.back_up()
    assert site.restore("t", "--as", "copy") == {"copy": "restored"}
    site.create("t")
    assert "other topics with these names: t" in site.refusal("restore", "--yes", "t")
    admin.delete_topic(site.client(), "t")
    site.restore("t")
    assert site.contents("t") == site.contents("copy") == ALL
    assert site.group_offset(name="t") == site.group_offset(name="copy") == 2


@sizes
def test_a_deleted_tiered_topic_is_restored_in_its_grace_period_or_from_versioning(size: int) -> None:
    site = old_site(size, has_backup=False)
    versions = dict(site.bucket.objects)
    admin.delete_topic(site.client(), "t")
    site.advance(GRACE_MS // 2)
    site.restore("t", "--as", "early")
    site.until(lambda: site.bucket.objects.keys().isdisjoint(versions))
    assert "no backup and no tiered records of t" in site.refusal("restore", "t")
    site.bucket.objects.update(versions)
    site.advance(GRACE_MS + 1_000)
    assert "t-1: offsets 1 to 2 existed at" in site.sealog("restore", "--yes", "t").stderr
    assert site.contents("t") == site.contents("early") == UPLOADED


def test_objects_that_are_put_back_stay_while_a_backup_needs_others_of_their_deleted_topic() -> None:
    site = old_site()
    site.evict()
    versions = dict(site.bucket.objects)
    admin.delete_topic(site.client(), "t")
    site.advance(GRACE_MS + 1_000)
    site.bucket.objects.update(versions)
    site.advance(2_000)
    site.restore("t", "--from-tiered")
    assert site.contents() == ALL


def test_the_restore_of_a_deleted_topic_names_the_sources_that_have_more() -> None:
    site = old_site()
    (first,) = site.backup_ids()
    site.put(1, b"after the backup")
    site.evict()
    admin.delete_topic(site.client(), "t")
    assert "has 1 offset(s) beyond the backup" in site.sealog("restore", "--dry-run", "t").stderr
    site.create("t")
    site.back_up()
    (notice,) = site.json("restore", "--yes", "t", "--as", "u")["notices"]
    assert f"add --backup {first}" in notice


def lose_disk(site: Site, node: int) -> None:
    site.cluster.replace_disk(node)
    site.until(lambda: "replica_lost" in site.problems() and -1 in site.leaders("t"))


@sources
def test_a_tiered_range_that_lost_its_only_replica_is_rebuilt(has_backup: bool) -> None:
    site = old_site(3, has_backup=has_backup, replicas=[2])
    assert "has a leader" in site.refusal("restore", "--lost-ranges", "t")
    lose_disk(site, 2)
    assert "--lost-ranges t" in site.sealog("restore", "--yes", "t").stderr
    warnings = site.sealog("restore", "--yes", "--lost-ranges", "t").stderr
    assert ("t-1: offsets 1 to 2 existed at" in warnings) == (not has_backup)
    expected = ALL if has_backup else UPLOADED
    assert site.contents() == expected
    site.put(1, b"new")
    site.evict()
    site.restart()
    assert site.contents()[1] == expected[1] | {len(expected[1]): b"new"}
    site.until(lambda: site.problems() <= {"data_repaired"})


def test_a_lost_range_is_rebuilt_from_a_backup_and_its_open_transaction_cannot_commit() -> None:
    site = Site(3, repair_damaged_replicas=True)
    site.create("t", assignment=[[1], [2]])
    site.put(1, b"saved")
    site.back_up()
    site.put(0, b"healthy")
    producer = Producer(site.coordinator("x"), "x")
    producer.init()
    for partition in 0, 1:
        site.put(partition, b"open", producer=producer)
    lose_disk(site, 2)
    assert (
        "t-1: any record from offset 1 on is lost"
        in site.sealog("restore", "-y", "--lost-ranges", "t").stderr
    )
    producer.client = site.coordinator("x")
    assert producer.end() is ErrorCode.transaction_abortable
    assert site.contents() == [{0: b"healthy"}, {0: b"saved"}]


def test_records_that_were_deleted_after_the_backup_do_not_return_with_a_lost_range() -> None:
    """The log start is in the metadata, so it outlives all replicas of the range."""
    site = Site(3, repair_damaged_replicas=True)
    site.create("t", assignment=[[2]])
    for value in (b"deleted", b"kept"):
        site.put(0, value)
    site.back_up()
    site.delete_records(0, 1)
    lose_disk(site, 2)
    site.sealog("restore", "-y", "--lost-ranges", "t")
    assert site.contents() == [{1: b"kept"}]


def test_the_range_of_a_node_that_stays_down_is_rebuilt_on_another() -> None:
    site = old_site(3, replicas=[2])
    site.cluster.cut_power(2)
    site.advance(5_000)
    assert "node 2 is down" in site.sealog("restore", "--yes", "--lost-ranges", "t").stderr
    assert site.contents() == ALL


def test_a_range_with_a_surviving_replica_is_not_replaced() -> None:
    site = old_site(3, replicas=[1, 2])
    site.cluster.cut_power(2)
    site.advance(4_000)
    assert "is not lost: node 1 has a replica" in site.refusal("restore", "--yes", "--lost-ranges", "t")


@sizes
@pytest.mark.parametrize("appended", [0, 3])
def test_an_interrupted_restore_keeps_clients_out_and_continues(size: int, appended: int) -> None:
    new = Site(size, old_site())
    new.bucket.max_delay_ms = 500
    new.client().send_private(ApiKey.SEALOG_BACKUP, Restore(token=uuid4()))
    new.scheduler.run_until(
        lambda: new.node(0).topics.get("t") and new.partitions(0)[0].high_watermark >= appended
    )
    new.restart()
    assert new.leaders("t") == [-1, -1]
    for node in new.nodes:
        answer = new.client(node).ask(ApiKey.PRODUCE, 9, **produce_fields("t", {1: batch(b"early")}))
        assert answer.responses[0].partition_responses[0].error_code is ErrorCode.not_leader_or_follower
    new.bucket.heal()
    assert new.restore() == {"t": "restored"}
    assert new.contents() == ALL


@sizes
@pytest.mark.parametrize("tiered", ["true", "false"])
def test_a_log_that_starts_inside_a_batch_is_restored_split_merged_and_rebuilt(
    size: int, tiered: str
) -> None:
    old = old_site(has_backup=False)
    old.delete_records(0, 2)
    old.back_up()
    new = Site(size, old, repair_damaged_replicas=True)
    new.restore("-c", f"remote.storage.enable={tiered}", "-c", "max.message.bytes=70")
    new.restart()
    assert new.offset(0, -2).offset == 2
    for node in new.nodes:
        assert [
            one for check in (check_directory, check_node) for one in check(new.disk(node)) if one.damaged
        ] == []
    if new.is_cluster:
        wiped = (new.controller + 1) % 3
        new.cluster.replace_disk(wiped)
        new.advance(5_000)
        assert [one.end_offset for one in new.partitions(wiped)] == [3, 3]
    for request in layouts.Merge(topic="t", first=0, last=1), layouts.Split(topic="t", at=(1,)):
        assert new.ask_private(ApiKey.SEALOG_LAYOUT, request).error_code is ErrorCode.none
        new.advance(500)
    assert new.contents() == [{2: b"c"}, ALL[1]]


def test_a_restore_outlasts_an_outage_of_the_store_but_gives_up_on_a_damaged_object() -> None:
    new = Site(1, old_site())
    request = Restore(token=uuid4())
    new.client().send_private(ApiKey.SEALOG_BACKUP, request)
    new.scheduler.run_until(lambda: new.node(0).topics.get("t"))
    new.bucket.is_down = True
    new.advance(3_000)
    new.bucket.heal()
    assert new.contents() == ALL
    (key,) = new.backup_segments()
    new.bucket.objects[key] = new.bucket.objects[key][::-1]
    new.bucket.max_delay_ms = 3_000
    assert f"{key} does not match its checksum" in new.refusal("restore", "--yes", "t", "--as", "u")
    assert new.leaders("u") == [-1, -1]


def test_a_dry_run_checks_the_settings_and_changes_nothing() -> None:
    def dry_run(*args: str, exit_code: int = 0) -> str:
        return new.sealog("restore", "--dry-run", *args, exit_code=exit_code).stderr

    new = Site(1, old_site())
    new.advance(5_000)
    before = dict(new.bucket.objects)
    assert new.sealog("restore", "--dry-run").stdout.splitlines()[1].split()[:5] == [
        "t",
        "restorable",
        "2",
        "1",
        "6",
    ]
    assert dry_run() == ""
    assert "exceed retention.ms" in dry_run("-c", "retention.ms=1")
    assert "exceed retention.bytes" in dry_run("-c", "retention.bytes=10")
    assert "min.insync.replicas=2 exceeds" in dry_run("-c", "min.insync.replicas=2")
    assert "no.such.setting" in dry_run("-c", "no.such.setting=1", exit_code=1)
    assert "replication factor 4" in dry_run("-r", "4", exit_code=1)
    assert "has no backup other" in dry_run("--backup", "other", exit_code=1)
    assert "has no topic u" in dry_run("--backup", *new.backup_ids(), "u", exit_code=1)
    assert "Restore 1 topic from backup" in new.sealog("restore", answer="n\n", exit_code=1).stderr
    assert not exists(new)
    assert new.bucket.objects == before
    new.bucket.is_down = True
    assert "the store is down" in dry_run(exit_code=1)
    assert "no backup and no tiered records" in Site(1).refusal("restore")


def test_the_latest_tiered_topic_of_a_name_is_restored_and_an_older_one_by_its_id() -> None:
    site = old_site(has_backup=False)
    old_id = site.manifest().topic_id.hex
    admin.delete_topic(site.client(), "t")
    site.create_tiered(partitions=1)
    site.put(0, b"x")
    site.evict()
    new = Site(1, site)
    assert old_id in new.sealog("restore", "--yes", "t").stderr
    new.restore(old_id, "--as", "older")
    assert (new.contents(), new.contents("older")) == ([{0: b"x"}], UPLOADED)


@sources
def test_the_longest_topic_names_fit_into_file_names_and_are_restored(has_backup: bool) -> None:
    old, names = Site(1), ["x" * 248 + last for last in "ab"]
    for name in names:
        old.create(name, settings=TIERED)
        old.put(0, name.encode(), name=name)
        old.evict(name)
    if has_backup:
        old.back_up()
    assert max(len(part) for key in old.bucket.objects for part in key.split("/")) <= 255
    new = Site(1, old)
    for name in names:
        assert new.restore(name) == {name: "restored"}
        assert new.contents(name) == [{0: name.encode()}]


def test_a_damaged_document_is_named_and_leaves_the_other_sources_usable() -> None:
    old = old_site()
    (older,) = old.backup_ids()
    newer = old.back_up()["id"]
    for key in old.bucket.names("catalog"):
        if newer in key:
            old.bucket.objects[key] = old.bucket.objects[key].replace(b'"topics"', b'"tropics"')
    new = Site(1, old)
    assert "damaged" in new.sealog("backup", "list").stdout
    assert f"{newer}.json does not match its checksum" in new.refusal("restore", "--yes")
    new.restore("--backup", older)
    assert new.contents() == ALL
