"""Remembers where idempotent producers had got to in deleted topics.

A producer keeps its sequence numbers when a topic is deleted and created again. To a leader that has just taken over,
its first batch then looks as if it had overtaken an earlier one, and would be refused for up to a minute.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from typing import Final

from storage.segment.producers import SEQUENCE_MASK
from txn.participant.partition import Partition
from wire.records.batch import BatchHeader

MAX_SEQUENCES: Final = 10_000


class DeletedSequences:
    """The next sequence of the latest `MAX_SEQUENCES` producers, from this node's replicas. Kept in memory only."""

    def __init__(self) -> None:
        self._next: OrderedDict[tuple[str, int, int], tuple[int, int]] = OrderedDict()
        """(epoch, sequence) by (topic, partition, producer id)."""

    def remember(self, partition: Partition) -> None:
        """Note the producers of a partition whose topic is being deleted."""
        states = partition.log.partition(partition.index).producers.states
        for producer_id, state in islice(states.items(), MAX_SEQUENCES):
            sequence = (state.batches[-1][1] + 1) & SEQUENCE_MASK
            self._next[partition.topic, partition.index, producer_id] = state.epoch, sequence
            if len(self._next) > MAX_SEQUENCES:
                self._next.popitem(last=False)

    def is_continued_by(self, partition: Partition, header: BatchHeader) -> bool:
        """Return whether the batch has the epoch and sequence that a deleted topic of this name expected next."""
        key = partition.topic, partition.index, header.producer_id
        return self._next.get(key) == (header.producer_epoch, header.base_sequence)
