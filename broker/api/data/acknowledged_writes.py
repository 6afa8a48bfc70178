"""Makes requests that depend on the end of a partition see every acknowledged write.

Transactional writes and writes with acks=1 are acknowledged before they are durable, so for a moment they lie above
the high watermark. A client that asks for the end offset in that moment must not get an offset below its own write.
"""

from __future__ import annotations

from collections.abc import Iterable

from broker.net.call import Steps
from broker.replicas.topics import ReplicatedTopic
from txn.participant.partition import Partition


def catch_up(partition: Partition) -> Steps[None]:
    """Wait until the high watermark covers the writes acknowledged so far, or until the log fails or loses its leader.

    The caller checks leadership afterwards, which reports the second case.
    """
    if partition.high_watermark < min(partition.acknowledged_end, partition.end_offset):
        log = partition.log
        yield lambda resume: log.when_durable(log.appended_lsn, lambda _: resume())


def catch_up_on_transactions(topic: ReplicatedTopic | None, indexes: Iterable[int]) -> Steps[None]:
    """Wait until these partitions know every transaction with an acknowledged write. Unknown ones are skipped.

    A partition registers a transaction only when Raft commits its batch.
    """
    for index in indexes:
        if topic is not None and 0 <= index < len(topic.partitions):
            yield from catch_up(topic.partitions[index])
        yield 1
