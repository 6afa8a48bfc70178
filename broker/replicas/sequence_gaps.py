"""Tells a real gap in a producer's sequence numbers from a batch that has overtaken its predecessor.

After a leader change, librdkafka may send a batch to the new leader before it has requeued the previous one, which
failed at the old leader. Accepting the batch would lose the previous one. On OUT_OF_ORDER_SEQUENCE_NUMBER the client
would renumber all its batches under a new epoch, and duplicate those that are in doubt in any partition.

After a retriable error, a client waits for its requests in flight and resends from its oldest unacknowledged batch. So
the leader refuses such a batch once. If the gap is still there when the batch returns, nothing is going to fill it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from txn.participant.partition import Partition
from wire.records.batch import BatchHeader

MAX_BATCHES: Final = 50_000
"""Per node. A batch that is forgotten before its retry is refused once more."""


class SequenceGaps:
    """The batches that this node has refused because their predecessors may be in flight to another node."""

    def __init__(self, *, has_peers: bool) -> None:
        self._has_peers = has_peers
        self._refused: OrderedDict[Hashable, None] = OrderedDict()

    def needs_retry(self, partition: Partition, header: BatchHeader) -> bool:
        """Return whether a batch after a gap must get a retriable error. True at most once per batch and term."""
        term = partition.log.term
        if not self._has_peers or term == 1:
            return False  # No other node has led the partition.
        state = partition.producers.states.get(header.producer_id)
        if state is not None and partition.epoch_at(state.batches[-1][3]) == term:
            return False  # The producer had moved to this leader already.
        batch = header.producer_id, header.producer_epoch, header.base_sequence
        key = partition.topic_id, partition.index, term, *batch
        if key in self._refused:
            return False
        self._refused[key] = None
        if len(self._refused) > MAX_BATCHES:
            self._refused.popitem(last=False)
        return True
