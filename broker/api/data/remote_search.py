"""Lets a handler wait for a search of a partition's remote log."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from broker.api.waits import result_of
from broker.net.call import Steps
from broker.tiering.reads import RemoteReads
from storage.tiered.reader import RemoteLog
from txn.participant.partition import Partition
from wire.errors import KafkaError

T = TypeVar("T")


def search_remote_log(reads: RemoteReads, partition: Partition, search: Callable[[RemoteLog], T]) -> Steps[T]:
    """Return the result of `search`, which runs in a worker thread. Raises KafkaError(KAFKA_STORAGE_ERROR)."""
    result: T | KafkaError = yield from result_of(partial(reads.look_up, partition, search))
    if isinstance(result, KafkaError):
        raise result
    return result
