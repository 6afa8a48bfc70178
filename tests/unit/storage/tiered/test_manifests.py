"""The manifest tree, its checksums, and the rules for deleting objects."""

from __future__ import annotations

from uuid import UUID

import pytest
from msgspec.structs import replace

from storage.tiered import commits
from storage.tiered import manifest as layout
from storage.tiered.jobs import live_bytes
from storage.tiered.manifest import Entry, Extent, Manifest, PartitionState
from storage.tiered.reader import RemoteLog, list_topics, read_document
from storage.tiered.store import CorruptObject
from tests.support.sim.bucket import SimBucket

EMPTY = Manifest(
    topic="a-b",
    topic_id=UUID(int=1),
    cluster_id="c",
    version=0,
    written_ms=0,
    config={"remote.storage.enable": "true"},
    replication_factor=1,
    ranges=((0, 0),),
    partitions=(PartitionState(),),
)
DIRECTORY = EMPTY.directory


def segment(version: int, start: int, nonce: str = "aa") -> Entry:
    return Entry(
        layout.segment_name(version, 0, start, nonce), 0, (Extent(0, start, start + 10, 100, start, start),)
    )


def commit(store: SimBucket, manifest: Manifest) -> tuple[Manifest, str]:
    name = commits.stage(store, replace(manifest, version=manifest.version + 1), "ab")
    commits.publish(store, DIRECTORY, name)
    return read_document(store, layout.manifest_key(DIRECTORY, name), Manifest), name


def test_a_look_up_reads_one_page_per_level() -> None:
    store, manifest = SimBucket(), EMPTY
    for number in range(32 * 32 + 33):
        manifest, _ = commit(store, commits.with_segment(manifest, segment(number, 10 * number)))
    assert [entry.level for entry in manifest.entries] == [2, 1, 0]
    store.requests.clear()
    ((_, extent),) = RemoteLog(store, manifest).segments(0, 5_005, 5_006)
    assert (extent.start, store.requests["get"]) == (5_000, 2)
    assert next(RemoteLog(store, manifest).segments(0, min_timestamp=7_001))[1].start == 7_010
    assert live_bytes(RemoteLog(store, commits.with_starts(manifest, [(0, 5_005)]))) == [100 * (1_057 - 500)]


def test_every_changed_bit_of_a_document_is_detected() -> None:
    data = layout.encode(EMPTY)
    for at in range(len(data)):
        with pytest.raises(CorruptObject):
            layout.decode(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :], Manifest, "key")


def test_a_newer_format_is_named_in_the_error() -> None:
    with pytest.raises(CorruptObject, match="format version 2"):
        layout.decode(layout.encode(EMPTY).replace(b'"format":1', b'"format":2'), Manifest, "key")


def test_a_sweep_deletes_only_what_no_later_manifest_can_list() -> None:
    store = SimBucket()
    listed, lost_the_race, pending, later = segment(0, 0), segment(0, 0, "bb"), segment(1, 10), segment(2, 0)
    for entry in listed, lost_the_race, pending, later:
        store.put(layout.data_key(DIRECTORY, entry.name), [])
    store.put(f"{DIRECTORY}notes.txt", [])
    manifest, name = commit(store, commits.with_segment(EMPTY, listed))
    commits.stage(store, replace(manifest, version=2), "cc")
    before = set(store.objects)
    commits.sweep(RemoteLog(store, manifest), name)
    assert before - set(store.objects) == {layout.data_key(DIRECTORY, lost_the_race.name)}
    assert commits.can_append(manifest, pending)
    assert not commits.can_append(manifest, lost_the_race)
    assert not commits.can_append(commits.emptied(replace(manifest, version=2)), pending)


def test_a_cluster_deletes_nothing_after_another_has_taken_over() -> None:
    store = SimBucket()
    old, name = commit(store, EMPTY)
    commit(store, replace(old, version=layout.next_owner(old.version)))
    before = dict(store.objects)
    with pytest.raises(commits.Fenced):
        commits.sweep(RemoteLog(store, old), name)
    assert not commits.mark_deleted(store, DIRECTORY, name)
    commits.purge(store, DIRECTORY, name, old.cluster_id, old.topic_id)
    assert store.objects == before


def test_a_late_write_does_not_bring_a_deleted_topic_back() -> None:
    store = SimBucket()
    manifest, name = commit(store, EMPTY)
    assert list_topics(store, "a-b".__eq__) == [manifest]
    assert commits.mark_deleted(store, DIRECTORY, name)
    assert commits.purge(store, DIRECTORY, name, manifest.cluster_id, manifest.topic_id)
    commit(store, manifest)
    assert list_topics(store) == []
