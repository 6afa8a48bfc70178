"""Faults planted in the compaction of replicas.

`python -m tests.simulation.cluster.mutants.compaction_mutants 20` reports which of 20 seeds detect each fault.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from unittest import mock

from broker.replicas.retention import replica_compaction
from broker.replicas.retention.cleanup_log import ReplicaLog
from storage.cleanup import compaction_rewrite
from storage.log.replicated import ancestry, compacted_names, install_snapshot
from storage.log.replicated.install_snapshot import SnapshotStaging
from storage.log.replicated.range_chain import RangeChain
from storage.segment.format import HeaderBlock
from tests.simulation.cluster.harness.sim_compaction import run
from tests.simulation.detection import Planted, survey
from tests.support.fault_points import fault_point


@contextlib.contextmanager
def compacts_open_transactions() -> Iterator[None]:
    """Segments with records of open transactions are compacted."""

    def high_watermark(log, number):  # type: ignore[no-untyped-def]
        return log.partition(number).high_watermark

    with mock.patch.object(ReplicaLog, "cleanable_offset", high_watermark):
        yield


@contextlib.contextmanager
def serves_compacted_segments_to_raft() -> Iterator[None]:
    """Raft reads its entries from segments that compaction has rewritten."""

    def all_of_them(chain: RangeChain) -> None:
        chain._numbered[:] = chain.segments

    with mock.patch.object(*fault_point("replica.segments-in-raft-log"), all_of_them):
        yield


@contextlib.contextmanager
def deletes_before_publishing() -> Iterator[None]:
    """The old files are deleted before the list of the new ones is durable."""

    def unnamed(disk, directory, name, done):  # type: ignore[no-untyped-def]
        disk.start_flush_dir(directory, done)

    with mock.patch.object(replica_compaction, "name_durably", unnamed):
        yield


@contextlib.contextmanager
def renumbers_offsets() -> Iterator[None]:
    """The remaining records of a batch get consecutive offsets."""
    build = compaction_rewrite.build_batch

    def closer(records, **more):  # type: ignore[no-untyped-def]
        return build(records, **{**more, "keep_offsets": False})

    with mock.patch.object(compaction_rewrite, "build_batch", closer):
        yield


@contextlib.contextmanager
def keeps_aborted_values() -> Iterator[None]:
    """An aborted record counts as the latest value of its key."""
    with mock.patch.object(*fault_point("compaction.is-aborted"), return_value=lambda entry: False):
        yield


@contextlib.contextmanager
def publishes_only_the_last_file() -> Iterator[None]:
    """Only the last file that a compaction wrote is added to the list of compacted files."""
    named_by = fault_point("compaction.published-files").function

    def last_one(self, results, parts):  # type: ignore[no-untyped-def]
        names = named_by(self, results, parts)
        for _, one in results[:-1]:
            names.pop((one.segment_id, 0))
        return names

    with mock.patch.object(*fault_point("compaction.published-files"), last_one):
        yield


@contextlib.contextmanager
def snapshot_omits_compacted_names() -> Iterator[None]:
    """An installed snapshot does not list its compacted files."""
    with mock.patch.object(install_snapshot, "write_names_now"):
        yield


@contextlib.contextmanager
def compacts_past_an_uncleanable_segment() -> Iterator[None]:
    """A segment is compacted although an earlier one cannot be."""

    def each_by_itself(candidates, *more):  # type: ignore[no-untyped-def]
        return [pair for one in candidates for pair in prefixes([one], *more)]

    prefixes = fault_point("compaction.cleanable-prefixes").function
    with mock.patch.object(*fault_point("compaction.cleanable-prefixes"), each_by_itself):
        yield


@contextlib.contextmanager
def keeps_replaced_segments_at_startup() -> Iterator[None]:
    """After a restart, a compacted file and the segments that it replaced are both read."""
    with mock.patch.object(
        HeaderBlock, "ids", property(lambda self: range(self.segment_id, self.segment_id + 1))
    ):
        yield


@contextlib.contextmanager
def snapshot_keeps_old_ancestors() -> Iterator[None]:
    """Installing a snapshot replaces a range's own segments but keeps its old inherited ones."""
    name = SnapshotStaging.name

    def of_this_node(aside, done):  # type: ignore[no-untyped-def]
        disk, folder = aside._disk, aside._directory
        before = ancestry.read(disk, folder).now(compacted_names.read_names(disk, folder))
        there = [one for one in before.segments if disk.exists(f"{folder}/{one.name}")]
        if there and aside.ancestry is not ancestry.NONE:
            for file in [one for one in aside.chain if one in aside.ancestry.by_file]:
                disk.remove(aside.path(file))
                aside.chain.remove(file)
            for one in there:
                disk.link(f"{folder}/{one.name}", aside.path(one.file))
            aside.chain[:0] = [one.file for one in there]
            aside.ancestry = before
        name(aside, done)

    with mock.patch.object(SnapshotStaging, "name", of_this_node):
        yield


WITHIN = 60
PLANTED = [
    Planted(serves_compacted_segments_to_raft, 0, slow=True),
    Planted(deletes_before_publishing, 0),
    Planted(renumbers_offsets, 2),
    Planted(keeps_aborted_values, 1),
    Planted(publishes_only_the_last_file, 0),
    Planted(snapshot_omits_compacted_names, 0, slow=True),
]
"""The remaining faults have dedicated tests."""


if __name__ == "__main__":
    survey(run, PLANTED, int(sys.argv[1]))
