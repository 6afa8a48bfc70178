"""Keeps a producer's later batch from overtaking one that failed with a retriable error.

A partition accepts any first sequence from an idempotent producer that it does not know, because the producer's state
may have expired. That is unsafe when requests are pipelined. If batch 0 fails with a retriable error and batch 1 is
accepted, the retry of batch 0 can never be appended, and librdkafka reports it as delivered. So each connection
remembers the batches that it rejected with a retriable error, and a later batch must not be its producer's first. It
also remembers a first batch until that is acknowledged, because a leader rolls a batch back if Raft's backlog is full.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from typing_extensions import Buffer

from broker.net.call import Call
from wire.errors import KafkaError
from wire.records.batch import BatchHeader, parse_header

MAX_REMEMBERED: Final = 1_000
"""Per connection. Beyond this the oldest entry is forgotten."""


def remember_rejected(call: Call, topic: Hashable, partition: int, batch: Buffer | None) -> None:
    """Note that `batch` failed with a retriable error. `topic` is the name or id that the request uses."""
    try:
        header = parse_header(batch or b"")
    except KafkaError:
        return  # it names no producer
    if header.has_producer_id:
        remember(call, topic, partition, header)


def remember(call: Call, topic: Hashable, partition: int, header: BatchHeader) -> Hashable:
    """Note that a batch may have to be retried. Returns its key in `Call.first_sequences`."""
    known = call.first_sequences
    key = (topic, partition, header.producer_id, header.producer_epoch)
    known[key] = min(header.base_sequence, known.get(key, header.base_sequence))
    if len(known) > MAX_REMEMBERED:
        del known[next(iter(known))]
    return key


def overtakes(call: Call, topic: Hashable, partition: int, header: BatchHeader) -> bool:
    """Return whether an earlier batch of this producer still has to be retried. The retry itself clears that."""
    key = (topic, partition, header.producer_id, header.producer_epoch)
    if header.base_sequence > call.first_sequences.get(key, header.base_sequence):
        return True
    call.first_sequences.pop(key, None)
    return False
