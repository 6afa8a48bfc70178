"""One partition's offsets and the chain of segments that hold its data.

Invariant: log start <= high watermark <= end offset. None of them decreases, except that a replica lowers
the end offset when it truncates uncommitted entries.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

from storage.log.partition_transactions import PartitionTransactions
from storage.segment.producers import ProducerStates
from storage.segment.segment_file import PartitionIndex, Segment
from wire.errors import ErrorCode, KafkaError


class PartitionLog:
    """Offsets of one partition. Only its range log moves `end_offset` and `high_watermark`."""

    __slots__ = (
        "end_offset",
        "high_watermark",
        "indexes",
        "log_start_offset",
        "partition",
        "producers",
        "starts",
        "transactions",
    )

    def __init__(self, partition: int, start_offset: int, producers: ProducerStates) -> None:
        self.partition = partition
        self.log_start_offset = start_offset
        """The first offset a client may read."""
        self.end_offset = start_offset
        """The next offset to be assigned."""
        self.high_watermark = start_offset
        """The end offset of the durable data (D3)."""
        self.producers = producers
        self.transactions = PartitionTransactions()
        """The open and aborted transactions below the high watermark."""
        producers.open_producers = self.transactions.open_producers
        self.starts: list[int] = []
        self.indexes: list[PartitionIndex] = []
        """The partition's index in each segment that holds its entries, in order. `starts` has their first offsets."""

    @property
    def epochs(self) -> list[tuple[int, int]]:
        """(leader epoch, its first offset), in order, each epoch once."""
        merged: list[tuple[int, int]] = []
        for index in self.indexes:
            for term, offset in index.epochs:
                if not merged or merged[-1][0] != term:
                    merged.append((term, offset))
        return merged

    @property
    def size_bytes(self) -> int:
        """The size of the partition's entries in all retained segments, including entries below the log start."""
        return sum(index.size_bytes for index in self.indexes)

    def advance_log_start(self, offset: int) -> None:
        """Advance the log start to `offset`, which the owner has made durable. A lower offset has no effect.

        Raises KafkaError(OFFSET_OUT_OF_RANGE) above the high watermark.
        """
        if offset > self.high_watermark:
            raise KafkaError(
                ErrorCode.offset_out_of_range,
                f"the log start cannot pass the high watermark {self.high_watermark}",
            )
        self.log_start_offset = max(self.log_start_offset, offset)
        self.transactions.drop_aborted_below(self.log_start_offset)

    def add_index(self, index: PartitionIndex) -> None:
        """Append the partition's index in the next segment."""
        self.starts.append(index.start_offset)
        self.indexes.append(index)

    def roll_back_index(self) -> None:
        """Remove the last segment's index after truncation has emptied it."""
        self.starts.pop()
        self.indexes.pop()

    def replace_segments(self, olds: Sequence[Segment], new: Segment) -> None:
        """Read from `new` what was in the consecutive segments `olds`. It may lack what is below the log start.

        The aborted ranges that `new` has not kept are dropped, as a restart would drop them.
        """
        if aborted := {one for old in olds for one in old.aborted_of(self.partition)}:
            self.transactions.drop_aborted(aborted.difference(new.aborted_of(self.partition)))
        gone = [number for number, index in enumerate(self.indexes) if index.segment in olds]
        if gone:
            replacement = new.indexes[self.partition]
            self.indexes[gone[0] : gone[-1] + 1] = [replacement] if replacement.runs else []
            self.starts[:] = [index.start_offset for index in self.indexes]

    def drop_segment(self, segment: Segment) -> None:
        """Remove a segment that has no records at or above the log start."""
        kept = [index for index in self.indexes if index.segment is not segment]
        self.indexes[:] = kept
        self.starts[:] = [index.start_offset for index in kept]

    def chain_position(self, offset: int) -> int:
        """Return the position in `indexes` of the segment that contains, or would contain, `offset`."""
        return max(0, bisect_right(self.starts, offset) - 1)
