"""Reads what the end of a stopped replica's log says about transactions, for an unsafe recovery."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Final

from storage.log.reader import batch_at
from storage.log.transactions import AbortedRange
from storage.recovery.replica_recovery import ReplicaRecovery
from storage.segment.format import HEADER_BLOCK_BYTES, TRANSACTION_FLAG, CorruptLog
from storage.segment.payloads import Outcomes, TxnKey, decode_transaction_entry
from storage.segment.scan import ControlEntry, ScannedEntry, Scanner

TAIL_BYTES: Final = 256 << 20
"""How much of each log is read."""


@dataclass(slots=True)
class Trace:
    """One transaction in one log."""

    is_committed: bool = False
    """An Outcomes entry says so."""
    has_aborted_batches: bool = False
    visible: list[AbortedRange] = field(default_factory=list)
    """Its batches that are resolved and not aborted."""


@dataclass(slots=True)
class Tail:
    """The end of one log."""

    traces: dict[TxnKey, Trace] = field(default_factory=dict)
    is_whole: bool = True
    """It holds every entry that the range ever had on this node."""
    last_seqs: dict[int, int] = field(default_factory=dict)
    """By producer id, the txn_seq of its last batch, where that is known."""


def read_tail(scan: ReplicaRecovery, is_wanted: Callable[[TxnKey], bool], producers: Collection[int]) -> Tail:
    """Trace the wanted transactions in a scan from `stopped_node.scanned`. Raises CorruptLog or OSError."""
    tail = Tail()
    for entry in _last_entries(scan, tail):
        if isinstance(entry, ControlEntry):
            content = decode_transaction_entry(entry.payload) if entry.flag == TRANSACTION_FLAG else None
            for key in filter(is_wanted, content.committed if isinstance(content, Outcomes) else ()):
                tail.traces.setdefault(key, Trace()).is_committed = True
            continue
        header = entry.header
        key = header.producer_id, header.producer_epoch, entry.txn_seq
        if not entry.txn_seq or key in scan.transactions or not scan.first <= entry.partition <= scan.last:
            continue
        if is_wanted(key):
            trace = tail.traces.setdefault(key, Trace())
            if scan.partitions[entry.partition - scan.first].transactions.is_aborted(
                key[0], header.base_offset
            ):
                trace.has_aborted_batches = True
            else:
                trace.visible.append((entry.partition, key[0], header.base_offset, header.last_offset))
    for producer_id in producers:
        batches = [
            batch_at(log, state.batches[-1][-1])
            for log in scan.partitions
            if (state := log.producers.states.get(producer_id)) is not None
        ]
        if batches and None not in batches:
            tail.last_seqs[producer_id] = max(batch.txn_seq for batch in batches if batch is not None)
    return tail


def _last_entries(scan: ReplicaRecovery, tail: Tail) -> Iterator[ScannedEntry | ControlEntry]:
    """Yield the entries of about the last `TAIL_BYTES`, newest segment first, and set `tail.is_whole`."""
    segments = [*scan.before, *(found.segment for found in scan.found)]
    # Compaction removes Outcomes entries, and retention whole segments.
    tail.is_whole = not any(log.log_start_offset for log in scan.partitions) and not any(
        segment.generation for segment in segments
    )
    left = TAIL_BYTES
    for segment in reversed(segments):
        if left <= 0:
            tail.is_whole = False
            return
        samples = segment.load_numbering().positions
        start = max((one for one in samples if one <= segment.end - left), default=HEADER_BLOCK_BYTES)
        tail.is_whole &= start == HEADER_BLOCK_BYTES
        scanner = Scanner(segment.file(), segment.header, start, segment.end)
        yield from scanner.all()
        if scanner.position != segment.end:
            raise CorruptLog(segment.path, scanner.position, scanner.reason)
        left -= segment.end - start
