"""Faults planted in replicated ranges, each by replacing source text in the product code.

`python -m tests.simulation.raft.range_mutants 50` reports which of 50 seeds detect each fault.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
import textwrap
from dataclasses import dataclass
from functools import partial
from typing import Any

from broker.replicas.raft.refill import Refills, SegmentFetch
from raftish.core.log import RaftLog
from storage.log.replicated import install_snapshot, log_start
from storage.log.replicated.chain_writer import ChainWriter
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.range_chain import RangeChain
from storage.log.replicated.replica import RangeReplica
from storage.log.replicated.uncommitted import Uncommitted
from storage.segment.numbering import Numbering
from storage.segment.segment_file import Segment
from tests.simulation.detection import must_be_found
from tests.simulation.raft.ranges import RangeSimulation
from tests.simulation.raft.retention import RetentionSimulation
from tests.unit.storage.replica_model import ReplicaWorld

FAULTS_MS = 700
RETAINS_MS = 900


@dataclass(frozen=True)
class Mutant:
    name: str
    edits: tuple[tuple[Any, str, str, str], ...]
    """(class or module, function name, old text, new text)"""
    first_seed: int
    """The seed at which the search starts. One of the next `WITHIN` seeds must detect the fault."""
    on_a_disk: bool = False
    """Search in `ReplicaWorld`, a single replica with entries of equal size, instead of in a Raft group."""
    retains: bool = False
    """Search in a Raft group with retention, where replicas delete old segments and install snapshots."""


WITHIN = 300

MUTANTS = [
    Mutant(
        "no flush after a truncation",
        ((Segment, "cut", "file.flush()", "pass"),),
        420,
        on_a_disk=True,
    ),
    Mutant(
        "the high watermark advances with the local flush",
        (
            (
                ChainWriter,
                "_flushed",
                "self._on_durable(index)",
                "self._on_durable(index)\n"
                "    for log in self.chain.partitions:\n"
                "        log.high_watermark = log.end_offset",
            ),
        ),
        1,
    ),
    Mutant(
        "a truncation does not restore producer state",
        ((Uncommitted, "roll_back", "log.producers.revert(self.producer_id, self.producer_before)", "pass"),),
        5,
    ),
    Mutant(
        "a truncation does not restore the end offset",
        ((Uncommitted, "roll_back", "log.end_offset = self.base_offset", "pass"),),
        5,
    ),
    Mutant(
        "a truncation does not restore the index",
        (
            (
                Uncommitted,
                "roll_back",
                "index.roll_back(self.base_offset, self.size, self.timestamp_before, self.untimed_before)",
                "index.end_offset = self.base_offset",
            ),
        ),
        5,
    ),
    Mutant(
        "followers keep writing to a rolled segment",
        (
            (
                RangeReplica,
                "_write_received",
                "follow_roll(Uncommitted.of_control(ROLL_FLAG, payload, lsn), content,",
                "write([Uncommitted.of_control(ROLL_FLAG, payload, lsn)],",
            ),
        ),
        0,
    ),
    Mutant(
        "the first entry of a segment is looked up in the previous segment",
        ((RangeChain, "_segment_of", "self._numbered, index,", "self._numbered, index - 1,"),),
        0,
    ),
    Mutant(
        "a producer is acknowledged although its entry was truncated",
        (
            (RangeReplica, "_end_leadership", "self._commits.take_up_to(self.appended_lsn)", "()"),
            (RangeReplica, "_roll_back_from", "self._commits.lost.add(", "max("),
        ),
        15,
    ),
    Mutant(
        "the durable watermark covers uncommitted entries",
        (
            (
                ChainWriter,
                "write",
                "min(segment.durable_end, segment.committed_end)",
                "segment.durable_end",
            ),
        ),
        255,
        on_a_disk=True,
    ),
    Mutant(
        "the name of a child is not flushed",
        ((ChainWriter, "_roll_into", "self._folder_is_new = True", "pass"),),
        1,
    ),
    Mutant(
        "a child outlives the truncation of its roll",
        ((ChainWriter, "truncate", "self._disk.remove(child.path)", "pass"),),
        5,
    ),
    Mutant(
        "a segment gets its footer before its roll is committed",
        (
            (ChainWriter, "_seal_next", "or not self._rolled[0].committed", ""),
            (
                ChainWriter,
                "_flushed",
                "self._on_durable(index)",
                "self._on_durable(index)\n    self._seal_next()",
            ),
        ),
        3,
    ),
    Mutant(
        "a flush in progress counts for entries written after a truncation",
        ((ChainWriter, "truncate", "self._round.cut(segment, cut_at)", "pass"),),
        30,
        on_a_disk=True,
    ),
    Mutant(
        "a checkpoint covers uncommitted entries",
        (
            (
                ChainWriter,
                "_write_checkpoint",
                "self._captured_index <= self.chain.commit_index",
                "True",
            ),
        ),
        0,
    ),
    Mutant(
        "a truncation does not restore the terms of a segment",
        ((Numbering, "truncate", "self.terms[-1][0] >= index", "False"),),
        0,
        on_a_disk=True,
    ),
    Mutant(
        "fetched segments are installed before they are durable",
        (
            (
                SegmentFetch,
                "_copy",
                "completion(partial(self._disk.start_flush, file))",
                "next_iteration(self._scheduler)",
            ),
        ),
        84,
        retains=True,
    ),
    Mutant(
        "the old log is closed before its replacement is durably recorded",
        (
            (
                Refills,
                "_switch",
                "await completion(staging.name)",
                "staging.name(lambda _: 0)",
            ),
        ),
        4,
        retains=True,
    ),
    Mutant(
        "an installed snapshot is treated as an empty log",
        ((RaftLog, "restart", "index = self._view.last_index", "index = self._view.first_index - 1"),),
        4,
        retains=True,
    ),
    Mutant(
        "the segment after a snapshot starts at the wrong index",
        (
            (
                install_snapshot,
                "_make_child",
                "read_roll(segment), index, term",
                "read_roll(segment), index + 1, term",
            ),
        ),
        4,
        retains=True,
    ),
    Mutant(
        "segment deletions are not flushed one by one",
        (
            (
                SegmentDeleter,
                "_removed",
                "self._disk.start_flush_dir(self._replica.directory, self._flushed)",
                "self._scheduler.call_soon(self._flushed, None)",
            ),
        ),
        114,
        retains=True,
    ),
    Mutant(
        "a segment above the log start is deleted",
        ((log_start, "is_hidden", ").log_start_offset", ").high_watermark"),),
        10,
        retains=True,
    ),
    Mutant(
        "the newest sealed segment is deleted too",
        ((log_start, "droppable", "sealed[:-1]", "sealed"),),
        4,
        retains=True,
    ),
]


@contextlib.contextmanager
def planted(mutant):
    kept = []
    try:
        for owner, method, old, new in mutant.edits:
            original = getattr(owner, method)
            source = textwrap.dedent(inspect.getsource(original))
            assert source.count(old) == 1, f"{owner.__name__}.{method} must contain {old!r} exactly once"
            scope = dict(sys.modules[getattr(owner, "__module__", owner.__name__)].__dict__)
            exec(
                compile("from __future__ import annotations\n" + source.replace(old, new), method, "exec"),
                scope,
            )
            kept.append((owner, method, original))
            setattr(owner, method, scope[method])
        yield
    finally:
        for owner, method, original in reversed(kept):
            setattr(owner, method, original)


def run(seed, *, on_a_disk=False, retains=False):
    if on_a_disk:
        ReplicaWorld(seed).run(60)
    elif retains:
        RetentionSimulation(seed, voters=5 if seed % 5 == 4 else 3).live_through(RETAINS_MS)
    else:
        RangeSimulation(seed, voters=5 if seed % 5 == 4 else 3).live_through(FAULTS_MS)


def search(mutant, first, seeds):
    """Return the first of `seeds` seeds from `first` that detects the mutant."""
    run_seed = partial(run, on_a_disk=mutant.on_a_disk, retains=mutant.retains)
    return must_be_found(run_seed, partial(planted, mutant), first, seeds)


if __name__ == "__main__":
    for one in MUTANTS:
        if len(sys.argv) < 3 or sys.argv[2] in one.name:
            print(one.name, flush=True)
            search(one, 0, int(sys.argv[1]))
