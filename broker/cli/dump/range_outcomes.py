"""Looks up the outcomes of transactions in the log of the range that a segment file belongs to."""

from __future__ import annotations

from contextlib import closing, suppress

from broker.cli.offline.stopped_node import scanned
from storage.io.disk import Disk
from storage.recovery.replica_recovery import ReplicaRecovery
from storage.segment.cache import SegmentCache
from storage.segment.format import SEGMENT_SUFFIX, CorruptLog, parse_name
from storage.segment.scan import ScannedEntry
from storage.segment.segment_file import Segment


class RangeOutcomes:
    """The outcomes in the root directory of `disk`. All are "unknown" unless it holds a readable range."""

    def __init__(self, disk: Disk) -> None:
        self._scan: ReplicaRecovery | None = None
        self._files: set[str] = set()
        with suppress(CorruptLog, OSError):  # The dump itself reports the damage of the files that it prints.
            names = [name for name in disk.list("") if name.endswith(SEGMENT_SUFFIX) and parse_name(name)]
            if names:
                self._load(disk, max(names))

    def _load(self, disk: Disk, newest: str) -> None:
        with closing(Segment.open_path(disk, newest, SegmentCache())) as segment:
            header = segment.header
        with scanned(disk, "", header.topic_id, header.first, header.last) as scan:
            self._scan = scan
            self._files = {one.path for one in (*scan.before, *(found.segment for found in scan.found))}

    def of(self, name: str, entry: ScannedEntry) -> str:
        """Return "committed", "aborted", "prepared", "open" or "unknown" for a transactional batch in file `name`."""
        scan, header = self._scan, entry.header
        if scan is None or name not in self._files or not scan.first <= entry.partition <= scan.last:
            return "unknown"
        log = scan.partitions[entry.partition - scan.first]
        if not log.log_start_offset <= header.base_offset < log.end_offset:
            return "unknown"
        if log.transactions.is_aborted(header.producer_id, header.base_offset):
            return "aborted"
        key = header.producer_id, header.producer_epoch, entry.txn_seq
        if key not in scan.transactions:
            return "committed"
        return "prepared" if scan.transactions.is_prepared(key) else "open"
