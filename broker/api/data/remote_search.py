"""Lets a handler wait for a search of a partition's remote log."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from broker.net.call import Steps
from broker.tiering.reads import RemoteReads
from storage.tiered.reader import RemoteLog
from txn.participant.partition import Partition
from wire.errors import KafkaError

T = TypeVar("T")


def search_remote_log(reads: RemoteReads, partition: Partition, search: Callable[[RemoteLog], T]) -> Steps[T]:
    """Return the result of `search`, which runs in a worker thread. Raises KafkaError(KAFKA_STORAGE_ERROR)."""
    results: list[T | KafkaError] = []

    def done(resume: Callable[[], None], result: T | KafkaError) -> None:
        results.append(result)
        resume()

    yield lambda resume: reads.look_up(partition, search, lambda result: done(resume, result))
    result = results.pop()
    if isinstance(result, KafkaError):
        raise result
    return result
