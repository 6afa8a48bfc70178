"""`sealog restore` against simulated brokers. tests/system/tiered/ runs it against real ones and MinIO."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest
from click.testing import CliRunner, Result

from broker.cli import connect
from broker.cli.main import main
from broker.cli.offline.check import check_node
from broker.config.broker_config import RemoteStorageConfig
from storage.recovery.check import check_directory
from storage.tiered.manifest import OWNER_SHIFT, Manifest
from storage.tiered.reader import list_topics
from storage.tiered.store import StoreError
from tests.simulation.admin.deployment import Deployment
from tests.simulation.cluster.harness.sim_ranges import values_in
from tests.support.sim import admin as sim_admin
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import produce_fields
from wire.admin import layouts, private_api, restore
from wire.apis import ApiKey
from wire.errors import ErrorCode

TIERED = {"remote.storage.enable": "true", "retention.ms": "-1", "local.retention.bytes": "1"}
PARTITIONS = 3


class Site(Deployment):
    """A deployment that runs `sealog` commands. It shares the objects of `bucket_of`."""

    def __init__(self, size: int, bucket_of: Site | None = None, **config: Any) -> None:
        self.seed = bucket_of.seed + 1 if bucket_of else 1
        config |= {
            "remote_storage": RemoteStorageConfig(url="s3://bucket"),
            "retention_check_interval_ms": 2_000,
        }
        super().__init__(size, self.seed, **config)
        if not self.is_cluster:
            self.single = SimNode(seed=self.seed, node_id=0, **config)  # Each site must generate other ids.
        self.bucket = (self.cluster if self.is_cluster else self.single).bucket
        if bucket_of is not None:
            self.bucket.objects = bucket_of.bucket.objects

    def run_until(self, condition: Callable[[], object]) -> None:
        for _ in range(600):
            if condition():
                return
            self.advance(100)
        raise AssertionError("the condition did not hold within a simulated minute")

    async def exchange(self, address: str, frame: bytes) -> bytes:
        """The command's `Transport`. It talks to a node that has to forward requests, if there is one."""
        client = self.client((self.controller + 1) % len(self.nodes))
        received = bytearray()
        client.write = lambda buffers: received.extend(b"".join(buffers))
        client.session.received(frame)
        self.run_until(lambda: received)
        return bytes(received[4:])

    def close(self) -> None:
        pass

    def sealog(self, *args: str, answer: str | None = None) -> Result:
        with patch.object(connect, "TcpTransport", lambda _: self):
            result = CliRunner().invoke(main, args, input=answer, catch_exceptions=False)
        self.advance(500)
        return result

    def restore(self, *args: str, exit_code: int = 0) -> list[dict[str, Any]]:
        result = self.sealog("restore", "--yes", "--json", *args)
        assert result.exit_code == exit_code, result.output
        return json.loads(result.stdout)["topics"]

    def layout(self, request: layouts.Request) -> None:
        frame = private_api.encode_request(ApiKey.SEALOG_LAYOUT, 1, "sim", request)
        _, response = private_api.decode_response(ApiKey.SEALOG_LAYOUT, asyncio.run(self.exchange("", frame)))
        assert response.error_code is ErrorCode.none, response
        self.advance(500)

    def write(self, topic: str, partition: int, *values: bytes) -> int:
        self.run_until(lambda: self.leaders(topic)[partition] >= 0)
        fields = produce_fields(topic, {partition: batch(*values)}, acks=-1)
        response = self.client(self.leaders(topic)[partition]).ask(ApiKey.PRODUCE, 9, **fields)
        (result,) = response.responses[0].partition_responses
        assert result.error_code is ErrorCode.none
        return result.base_offset

    def read(self, topic: str, partition: int, offset: int = 0) -> list[bytes] | ErrorCode:
        self.run_until(lambda: self.leaders(topic)[partition] >= 0)
        client, values = self.client(self.leaders(topic)[partition]), []
        while True:
            wanted = {
                "partition": partition,
                "fetch_offset": offset + len(values),
                "partition_max_bytes": 1 << 20,
            }
            topics = [{"topic": topic, "partitions": [wanted]}]
            (result,) = (
                client.ask(ApiKey.FETCH, 11, max_wait=500, min_bytes=1, topics=topics).responses[0].partitions
            )
            if result.error_code is not ErrorCode.none:
                return result.error_code
            if offset + len(values) == result.high_watermark:
                return values
            assert result.records
            values += values_in(result.records, offset + len(values))

    def manifest(self, topic: str) -> Manifest | None:
        return next(reversed(list_topics(self.bucket, topic.__eq__)), None)

    def upload(self, topic: str, ends: list[int]) -> None:
        for partition in range(len(ends)):
            self.layout(layouts.Seal(topic=topic, partition=partition))
        self.run_until(
            lambda: (found := self.manifest(topic)) and [one.end for one in found.partitions] == ends
        )


def lost_site(size: int = 1, **settings: str) -> Site:
    """Topic "t": partition 0 has a, b, c; partition 1 has d, and e and f that were not uploaded; 2 is empty."""
    site = Site(size)
    config = TIERED | {name.replace("_", "."): value for name, value in settings.items()}
    assert site.create("t", PARTITIONS, settings=config) is ErrorCode.none
    site.write("t", 0, b"a", b"b", b"c")
    site.write("t", 1, b"d")
    site.upload("t", [3, 1, 0])
    site.write("t", 1, b"e", b"f")
    site.run_until(lambda: site.manifest("t").partitions[1].high_watermark == 3)
    return site


def contents(site: Site) -> list[list[bytes] | ErrorCode]:
    return [site.read("t", partition) for partition in range(PARTITIONS)]


RESTORED = [[b"a", b"b", b"c"], [b"d"], []]
sizes = pytest.mark.parametrize("size", [1, 3], ids=["one-node", "three-nodes"])


@sizes
@pytest.mark.parametrize("old_size", [1, 3])
def test_a_topic_continues_after_its_last_upload(size: int, old_size: int) -> None:
    old = lost_site(old_size, max_message_bytes="5000")
    new = Site(size, old)
    (report,) = new.restore()
    assert (report["state"], report["replication_factor"], report["offsets_not_uploaded"]) == (
        "restored",
        size,
        2,
    )
    assert report["topic_id"] == str(old.manifest("t").topic_id)
    assert report["backup"]["config"] == TIERED | {"max.message.bytes": "5000"}
    assert contents(new) == RESTORED
    new.restart()
    assert contents(new) == RESTORED
    assert [new.write("t", partition, b"x") for partition in range(PARTITIONS)] == [3, 1, 0]
    new.restart()
    new.upload("t", [4, 2, 1])
    assert contents(new) == [[*values, b"x"] for values in RESTORED]
    assert new.restore() == [report | {"state": "present", "replication_factor": 0}]

    third = Site(1, new)
    third.restore()
    assert contents(third) == [[*values, b"x"] for values in RESTORED]


@sizes
def test_the_files_of_a_restored_topic_pass_the_offline_check(size: int) -> None:
    new = Site(size, lost_site())
    new.restore()
    new.write("t", 0, b"x")
    new.advance(500)
    for disk in new.cluster.disks.values() if new.is_cluster else [new.single.disk]:
        assert [one for check in (check_directory, check_node) for one in check(disk) if one.damaged] == []


@sizes
def test_a_restored_topic_is_split_merged_and_grown(size: int) -> None:
    new = Site(size, lost_site())
    new.restore()
    new.layout(layouts.Merge(topic="t", first=0, last=2))
    new.layout(layouts.Split(topic="t", at=(1,)))
    assert sim_admin.grow(new.client(), "t", 4) is ErrorCode.none
    new.restart()
    assert [new.write("t", partition, b"x") for partition in range(4)] == [3, 1, 0, 0]
    new.upload("t", [4, 2, 1, 1])
    new.restart()
    assert contents(new) == [[*values, b"x"] for values in RESTORED]


@pytest.mark.parametrize("sealed_segments", [0, 3])
def test_a_wiped_node_rebuilds_its_replicas_of_a_restored_topic(sealed_segments: int) -> None:
    new = Site(3, lost_site(), repair_damaged_replicas=True)
    new.restore()
    for count in range(1, sealed_segments + 1):
        new.write("t", 0, b"x")
        new.upload("t", [3 + count, 1, 0])
    new.advance(3_000)
    wiped = (new.controller + 1) % 3
    new.cluster.replace_disk(wiped)
    new.advance(10_000)
    new.cluster.whole()
    topic = new.cluster.members[wiped].topics.get("t")
    assert [partition.end_offset for partition in topic.partitions] == [3 + sealed_segments, 1, 0]


@sizes
def test_deleted_records_stay_deleted(size: int) -> None:
    old = lost_site()
    assert sim_admin.delete_records(old.client(), "t", {0: 2, 1: 2}) == dict.fromkeys(
        (0, 1), (ErrorCode.none, 2)
    )
    old.run_until(lambda: [one.start for one in old.manifest("t").partitions] == [2, 2, 0])
    new = Site(size, old)
    new.restore()
    assert contents(new)[:2] == [ErrorCode.offset_out_of_range] * 2
    assert (new.read("t", 0, 2), new.write("t", 1, b"x")) == ([b"c"], 2)


@sizes
@pytest.mark.parametrize("delay_ms", [0, 2, 4])
def test_a_power_cut_during_a_restore_leaves_the_whole_topic_or_none(size: int, delay_ms: int) -> None:
    new = Site(size, lost_site())
    request = restore.Restore(topic="t", topic_id=new.manifest("t").topic_id)
    client = new.client()
    client.write = lambda _: None
    client.session.received(private_api.encode_request(ApiKey.SEALOG_RESTORE, 1, "sim", request))
    new.advance(delay_ms)
    new.restart()
    (report,) = new.restore()
    assert report["state"] in ("restored", "present")
    assert report["offsets_not_uploaded"] == 2
    assert contents(new) == RESTORED


@sizes
def test_the_old_cluster_can_no_longer_change_the_bucket(size: int) -> None:
    old = lost_site(size)
    new = Site(1, old)
    new.restore()
    new.run_until(lambda: new.manifest("t").version >> OWNER_SHIFT == 1)
    before = dict(new.bucket.objects)
    old.layout(layouts.Seal(topic="t", partition=1))
    old.advance(5_000)
    assert sim_admin.delete_topic(old.client(), "t") is ErrorCode.none
    old.advance(20_000)
    assert before.items() <= new.bucket.objects.items()
    assert contents(new) == RESTORED


def test_deleting_a_restore_that_never_took_over_leaves_the_running_cluster_alone() -> None:
    old = lost_site()
    new = Site(1, old)
    with patch.object(new.bucket, "put", side_effect=StoreError("access denied")):
        new.restore()
    old.upload("t", [3, 3, 0])
    old.advance(5_000)  # Its sweep deletes the manifest from which the new cluster would continue.
    before = dict(old.bucket.objects)
    assert sim_admin.delete_topic(new.client(), "t") is ErrorCode.none
    new.run_until(lambda: not new.single.node.tiering.catalog.records)
    assert old.bucket.objects == before


@sizes
def test_a_dry_run_or_a_refused_question_changes_nothing(size: int) -> None:
    new = Site(size, lost_site())
    before = dict(new.bucket.objects)
    result = new.sealog("restore", "--dry-run")
    assert result.exit_code == 0
    assert result.stdout.splitlines()[1].split()[:5] == ["t", "restorable", "3", str(size), "4"]
    assert "t-1: offsets 1 to 2 existed at " in result.stdout
    assert result.stderr == "[1/1] checked t\n"
    result = new.sealog("restore", answer="n\n")
    assert result.exit_code == 1
    assert "Take over 1 topic(s) in s3://bucket from cluster" in result.stderr
    new.advance(5_000)
    assert new.metadata("t").error_code is ErrorCode.unknown_topic_or_partition
    assert new.bucket.objects == before


@sizes
def test_a_restore_on_the_original_cluster_does_nothing(size: int) -> None:
    site = lost_site(size)
    assert [(one["state"], one["backup"]) for one in site.restore()] == [("present", None)]
    assert site.read("t", 1) == [b"d", b"e", b"f"]
    assert sim_admin.delete_topic(site.client(), "t") is ErrorCode.none
    assert site.sealog("restore", "--yes", "t").exit_code == 1
    assert site.metadata("t").error_code is ErrorCode.unknown_topic_or_partition


@sizes
def test_another_topic_with_the_name_is_not_replaced(size: int) -> None:
    new = Site(size, lost_site())
    new.create("t", settings=TIERED)
    new.write("t", 0, b"x")
    new.advance(3_000)
    result = new.sealog("restore", "--yes")
    assert result.exit_code == 1
    assert "t: the cluster has another topic with this name" in result.stdout
    assert new.read("t", 0) == [b"x"]
    assert sim_admin.delete_topic(new.client(), "t") is ErrorCode.none
    new.restore()
    assert contents(new) == RESTORED


def test_the_latest_of_two_topics_with_one_name_is_restored() -> None:
    first = lost_site()
    old_id = str(first.manifest("t").topic_id)
    second = Site(1, first)
    second.advance(60_000)
    second.create("t", settings=TIERED)
    second.write("t", 0, b"x")
    second.upload("t", [1])
    new = Site(1, second)
    states = {one["topic_id"] == old_id: one["state"] for one in new.restore("--dry-run")}
    assert states == {True: "superseded", False: "restorable"}
    new.restore(old_id)
    assert contents(new) == RESTORED


def test_the_longest_topic_names_fit_into_file_names_and_are_restored() -> None:
    old, names = Site(1), ["x" * 248 + last for last in "ab"]
    for name in names:
        old.create(name, settings=TIERED)
        old.write(name, 0, name.encode())
        old.upload(name, [1])
    assert max(len(part) for key in old.bucket.objects for part in key.split("/")) <= 255
    new = Site(1, old)
    assert [one["topic"] for one in new.restore()] == names
    assert [new.read(name, 0) for name in names] == [[name.encode()] for name in names]


def test_a_damaged_manifest_fails_only_its_topic() -> None:
    old = lost_site()
    old.create("u", settings=TIERED)
    old.run_until(lambda: old.manifest("u"))
    for key in old.bucket.names("manifests"):
        if key.startswith("topics/u-"):
            old.bucket.objects[key] = old.bucket.objects[key].replace(b'"u"', b'"v"')
    t, u = Site(1, old).restore(exit_code=1)
    assert (t["state"], u["state"]) == ("restored", "failed")
    assert "does not match its checksum" in u["notices"][0]


@sizes
def test_settings_are_overridden_and_checked(size: int) -> None:
    new = Site(size, lost_site())

    def notices(*args: str, exit_code: int = 0) -> str:
        return " ".join(new.restore("--dry-run", *args, exit_code=exit_code)[0]["notices"])

    assert notices() == ""
    assert "exceed retention.ms" in notices("-c", "retention.ms=1")
    assert "exceed retention.bytes" in notices("-c", "retention.bytes=10")
    assert "min.insync.replicas=2 exceeds" in notices("-c", "min.insync.replicas=2", "-r", "1")
    assert "needs remote.storage.enable=true" in notices("-c", "remote.storage.enable=false", exit_code=1)
    assert "no.such.setting" in notices("-c", "no.such.setting=1", exit_code=1)
    assert "replication factor 4" in notices("-r", "4", exit_code=1)
    new.restore("-c", "max.message.bytes=7000")
    assert sim_admin.describe(new.client(), sim_admin.TOPIC, "t")["max.message.bytes"].value == "7000"


@sizes
def test_an_empty_or_unreachable_store_and_an_unknown_topic_are_errors(size: int) -> None:
    def error(site: Site, *args: str) -> str:
        result = site.sealog("restore", *args)
        assert result.exit_code == 1
        return result.stderr

    assert "s3://bucket holds no topics" in error(Site(size))
    new = Site(size, lost_site())
    assert "s3://bucket holds no topic other" in error(new, "t", "other")
    new.bucket.is_down = True
    assert "the store is down" in error(new)


def test_of_two_restores_from_one_manifest_only_the_first_to_commit_writes() -> None:
    old = lost_site()
    first, second = Site(1, old), Site(1, Site(1, old))
    with patch.object(second.bucket, "put", side_effect=StoreError("access denied")):
        second.restore()
    with patch.object(first.bucket, "delete"):  # The next sweep may be minutes away.
        first.restore()
        first.write("t", 1, b"g")
        first.upload("t", [3, 2, 0])
    before = dict(first.bucket.objects)
    second.write("t", 1, b"other")
    second.layout(layouts.Seal(topic="t", partition=1))
    second.advance(20_000)
    assert first.bucket.objects == before
    assert "another cluster" in second.single.node.tiering.uploader.failures["t"]
