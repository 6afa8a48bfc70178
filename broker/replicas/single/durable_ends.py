"""Periodically records how far each log is durable, so that recovery can tell damage from a torn write.

The durable watermark in an entry covers only earlier entries, so damage at the very end of a file looks like a torn
write. The metadata store therefore keeps the durable end of each unsealed segment, and a `DurableWatermarkFile`
keeps that of the store. See docs/design.md, "Segment files".

Recovery never truncates data that was durable at the last pass or clean stop. No request waits for a pass, because
a stale or missing record is still a valid lower bound.
"""

from __future__ import annotations

from broker.metadata.topic import Topic
from broker.replicas.single.durable_note import DurableWatermarkFile
from broker.replicas.single.topics import Topics
from storage.io.clock import Periodic, Scheduler
from txn import keys
from txn.store import MetaStore, Op, Put, StoreFailed

INTERVAL_MS = 5_000


class DurableEnds:
    """Records the durable end of each unsealed segment (in bytes) and the store's durable LSN."""

    def __init__(
        self, topics: Topics, store: MetaStore, scheduler: Scheduler, of_store: DurableWatermarkFile
    ) -> None:
        self._topics = topics
        self._store = store
        self._of_store = of_store
        self._passes = Periodic(scheduler, INTERVAL_MS, self._timed)

    def _timed(self) -> None:
        try:
            self.note()
        except StoreFailed:
            self._passes.close()  # The store reports its own failure, and the old records remain valid.

    def note(self) -> None:
        """Record the ends that have changed. Raises StoreFailed."""
        self._of_store.write(self._store.durable_lsn)
        ops: list[Op] = []
        for topic in self._topics:
            ends = _ends(topic)
            key = keys.durable_ends(topic.name)
            record = self._store.get(key)
            if ends != (record.value if record is not None else {}):
                ops.append(Put(key, ends))
        if ops:
            self._store.apply(ops)

    def close(self) -> None:
        self._passes.close()


def _ends(topic: Topic) -> dict[int, int]:
    return {
        segment.segment_id: segment.durable_end
        for log in topic.logs
        for segment in log.unsealed
        if segment.durable_end
    }
