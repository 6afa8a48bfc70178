"""Compactions of replicas that are wrong on purpose; `python -m tests.simulation.cluster.mutants.compaction_mutants
20` says in which of so many seeds each is found.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from unittest import mock

from broker.replicas.cleanup_log import ReplicaLog
from storage.cleanup import compaction, compaction_rewrite, replica_compaction
from storage.cleanup.replica_compaction import ReplicaCompaction
from storage.log.replicated import ancestry, compacted_names, install_snapshot
from storage.log.replicated.install_snapshot import SnapshotStaging
from storage.log.replicated.numbered_chain import NumberedChain
from storage.segment.format import HeaderBlock
from tests.simulation.cluster.harness.sim_compaction import run, run_with_reshapes
from tests.simulation.detection import Planted, survey
from txn.participant.partition import Partition


@contextlib.contextmanager
def before_it_is_stable() -> Iterator[None]:
    """Segments with records of open transactions take part."""

    def high_watermark(log, number):  # type: ignore[no-untyped-def]
        return log.partition(number).high_watermark

    with mock.patch.object(ReplicaLog, "cleanable_offset", high_watermark):
        yield


@contextlib.contextmanager
def without_what_follows() -> Iterator[None]:
    """The group is given entries of segments that were written anew."""

    def all_of_them(chain: NumberedChain) -> None:
        chain._numbered[:] = [one for one in chain._segments if one.numbering is not None]

    with mock.patch.object(NumberedChain, "_find_numbered", all_of_them):
        yield


@contextlib.contextmanager
def list_comes_later() -> Iterator[None]:
    """Old files go before the list that names the new ones is there."""

    def unnamed(disk, directory, name, done):  # type: ignore[no-untyped-def]
        disk.start_flush_dir(directory, done)

    with mock.patch.object(replica_compaction, "name_durably", unnamed):
        yield


@contextlib.contextmanager
def offsets_move_up() -> Iterator[None]:
    """What is left of a batch gets offsets without gaps."""
    build = compaction_rewrite.build_batch

    def closer(records, **more):  # type: ignore[no-untyped-def]
        return build(records, **{**more, "keep_offsets": False})

    with mock.patch.object(compaction_rewrite, "build_batch", closer):
        yield


@contextlib.contextmanager
def aborted_counts() -> Iterator[None]:
    """A key's last value is taken from an aborted transaction, too."""
    with mock.patch.object(compaction_rewrite, "_is_aborted", return_value=lambda entry: False):
        yield


@contextlib.contextmanager
def one_by_one() -> Iterator[None]:
    """Of what a job wrote only the last file is named."""
    named_by = ReplicaCompaction._named_by

    def last_one(self, rewritten):  # type: ignore[no-untyped-def]
        names = named_by(self, rewritten)
        for one in rewritten[:-1]:
            names.pop((one.segment_id, 0))
        return names

    with mock.patch.object(ReplicaCompaction, "_named_by", last_one):
        yield


@contextlib.contextmanager
def taken_over_unnamed() -> Iterator[None]:
    """Copies of what compaction wrote are not named where they are taken over."""
    with mock.patch.object(install_snapshot, "write_names_now"):
        yield


@contextlib.contextmanager
def beyond_what_must_not_be() -> Iterator[None]:
    """A segment takes part whatever comes of those before it."""

    def each_by_itself(candidates, *more):  # type: ignore[no-untyped-def]
        return [pair for one in candidates for pair in prefixes([one], *more)]

    prefixes = compaction._cleanable_prefixes
    with mock.patch.object(compaction, "_cleanable_prefixes", each_by_itself):
        yield


@contextlib.contextmanager
def one_id_for_all() -> Iterator[None]:
    """Of a file that was made of several segments only the last one's outcomes are looked for."""

    def last_ones(self):  # type: ignore[no-untyped-def]
        return (index.segment.segment_id for index in reversed(self._state.indexes))

    with mock.patch.object(Partition, "segments", last_ones):
        yield


@contextlib.contextmanager
def parts_count_twice() -> Iterator[None]:
    """After a start what a file was made of counts beside it, should it be there still."""
    with mock.patch.object(
        HeaderBlock, "ids", property(lambda self: range(self.segment_id, self.segment_id + 1))
    ):
        yield


@contextlib.contextmanager
def keeps_what_came_before() -> Iterator[None]:
    """A log is replaced by its leader's segments, and what came before the range is left as it was."""
    name = SnapshotStaging.name

    def of_this_node(aside, done):  # type: ignore[no-untyped-def]
        disk, folder = aside._disk, aside._directory
        before = ancestry.read(disk, folder).now(compacted_names.read_names(disk, folder))
        there = [one for one in before.segments if disk.exists(f"{folder}/{one.name}")]
        if there and aside._packed is not None:
            for file in [one for one in aside.chain if one in aside._ancestry.by_file]:
                disk.remove(aside.path(file))
                aside.chain.remove(file)
            for one in there:
                disk.link(f"{folder}/{one.name}", aside.path(one.file))
            aside.chain[:0] = [one.file for one in there]
            aside._ancestry, aside._packed = before, before.packed()
        name(aside, done)

    with mock.patch.object(SnapshotStaging, "name", of_this_node):
        yield


WITHIN = 60
PLANTED = [
    Planted(before_it_is_stable, 15),
    Planted(without_what_follows, 0, slow=True),
    Planted(list_comes_later, 0),
    Planted(offsets_move_up, 0),
    Planted(aborted_counts, 1),
    Planted(one_by_one, 0),
    Planted(taken_over_unnamed, 0, slow=True),
]
PLANTED_BESIDE_RESHAPES = [Planted(parts_count_twice, 4)]
"""The others are found in scenes (`test_ranges_compaction_reshapes.py`)."""


if __name__ == "__main__":
    survey(run, PLANTED, int(sys.argv[1]))
    survey(run_with_reshapes, PLANTED_BESIDE_RESHAPES, int(sys.argv[1]))
