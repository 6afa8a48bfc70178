"""Changes an existing topic on a single broker: adds partitions, changes settings and advances log starts.

Each change is one batch in the metadata store, and takes effect and is acknowledged only when that batch is
durable. New partitions get a new range, whose first segment file is durable before the layout names it. The next
start removes files that no layout names.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from broker.metadata.assignment import Assignment
from broker.metadata.topic import Topic
from broker.replicas.single import layouts
from broker.replicas.single.topics import Topics, storage_error
from broker.tiering import records as tiering
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.log.range_log import RangeLog
from storage.segment.files import delete_files
from storage.segment.layout import SegmentInfo
from txn import keys
from txn.coordinator.outcomes import delete_in_batches
from txn.store import MetaStore, Op, Put, StoreFailed
from wire.errors import ErrorCode, KafkaError

Done = Callable[[KafkaError | None], None]
"""Called once: with None when the change is durable and in effect, or with the error."""


class TopicChanges:
    """Changes topics of one node. The caller has checked what is asked for."""

    def __init__(self, disk: Disk, store: MetaStore, scheduler: Scheduler, topics: Topics) -> None:
        self._disk = disk
        self._store = store
        self._scheduler = scheduler
        self._topics = topics
        self._growing: dict[Topic, list[Callable[[], None]]] = {}
        """For each topic that is being grown, the requests that are queued behind that one."""
        self.on_log_start_moved: Callable[[Topic], None] = lambda topic: None

    # -- partitions

    def check_growth(self, topic: Topic, count: int) -> None:
        """Raise KafkaError(INVALID_PARTITIONS) unless the topic may grow to `count` partitions."""
        have = len(topic.partitions)
        if count <= have:
            raise KafkaError(
                ErrorCode.invalid_partitions,
                f"topic {topic.name!r} already has {have} partitions; the new count {count} must be higher",
            )
        self._topics.check_room(count, count - have)

    def grow(self, topic: Topic, count: int, done: Done, assignment: Assignment = ()) -> None:
        """Grow a topic to `count` partitions (CreatePartitions). Calls for one topic run one at a time.

        Errors: INVALID_PARTITIONS, UNKNOWN_TOPIC_OR_PARTITION if the topic was deleted, KAFKA_STORAGE_ERROR.
        """
        waiting = self._growing.get(topic)
        if waiting is not None:
            waiting.append(partial(self.grow, topic, count, done))
            return
        try:
            if self._topics.get(topic.name) is not topic:
                raise _deleted(topic)
            self.check_growth(topic, count)
            segment_id = self._topics.allocate_segment_id()
        except KafkaError as refused:
            done(refused)
            return
        except StoreFailed as failure:
            done(storage_error(f"topic {topic.name!r}", failure))
            return
        have = len(topic.partitions)
        self._growing[topic] = []
        self._topics.count_partitions(count - have)

        def end(error: KafkaError | None) -> None:
            if error is not None:
                self._topics.count_partitions(have - count)
            done(error)
            for call in self._growing.pop(topic):
                call()

        def made(log: RangeLog | None, error: OSError | None) -> None:
            if log is None:
                end(storage_error(f"topic {topic.name!r}", error))
            else:
                self._publish_range(topic, log, segment_id, end)

        self._topics.create_range(topic.name, topic.id, topic.config, have, count - 1, segment_id, made)

    def _publish_range(self, topic: Topic, log: RangeLog, segment_id: int, end: Done) -> None:
        """Add the new range to the layout, now that its file is durable."""
        record, layout = self._store.get(keys.topic(topic.name)), self._store.get(keys.layout(topic.name))
        if self._topics.get(topic.name) is not topic or record is None or layout is None:
            self._drop(log, segment_id)
            end(_deleted(topic))
            return
        if self._store.failure is not None:
            # The in-memory layout may then contain a range whose record never became durable.
            self._drop(log, segment_id)
            end(storage_error(f"topic {topic.name!r}", self._store.failure))
            return
        info = SegmentInfo(segment_id, log.first, log.last, "ACTIVE")
        ops: list[Op] = [
            Put(keys.topic(topic.name), {**record.value, "partitions": log.last + 1}, record.version),
            Put(keys.layout(topic.name), layouts.with_range(layout.value, info), layout.version),
        ]
        try:
            lsn = self._store.apply(ops).lsn
        except StoreFailed as failure:
            self._drop(log, segment_id)
            end(storage_error(f"topic {topic.name!r}", failure))
            return

        def durable(error: Exception | None) -> None:
            if error is not None:
                # Keep the file: only a restart can tell whether the layout names it.
                self._close(log)
                end(storage_error(f"topic {topic.name!r}", error))
            elif self._topics.get(topic.name) is not topic:
                self._drop(log, segment_id)
                end(_deleted(topic))
            else:
                topic.add_range(log)
                self._topics.changes += 1
                log.reconfigure(topic.rules.log_config(self._topics.config))
                end(None)

        self._store.when_durable(lsn, durable)

    @staticmethod
    def _close(log: RangeLog) -> None:
        with contextlib.suppress(OSError):
            log.close()

    def _drop(self, log: RangeLog, segment_id: int) -> None:
        """Discard a range that no layout names. If the removal fails, the next start repeats it."""
        self._close(log)
        with contextlib.suppress(OSError):
            delete_files(self._disk, log.directory, segment_id)

    # -- settings

    def stored_config(self, topic: Topic) -> dict[str, str]:
        """Return the latest settings, even if not yet durable. The next change must build on them."""
        record = self._store.get(keys.topic(topic.name))
        return dict(record.value["config"]) if record is not None else dict(topic.config)

    def configure(self, topic: Topic, config: dict[str, str], done: Done) -> None:
        """Replace a topic's settings with validated ones. Errors: KAFKA_STORAGE_ERROR."""
        record = self._store.get(keys.topic(topic.name))
        assert record is not None, f"topic {topic.name!r} has no record"

        def in_force() -> None:
            topic.reconfigure(config, self._topics.config)

        op = Put(keys.topic(topic.name), {**record.value, "config": config}, record.version)
        self._apply(topic, [op], in_force, done)

    # -- log starts

    def move_log_starts(
        self, topic: Topic, offsets: Mapping[int, int], done: Done, *, local_only: bool = False
    ) -> None:
        """Advance log starts (DeleteRecords) to `offsets`, none of which may exceed its high watermark.

        A log start never moves back. Aborted ranges below it are deleted afterwards, or with their segment. Errors:
        KAFKA_STORAGE_ERROR.

        Args:
            local_only: Keep the records in tiered storage.
        """
        key = keys.log_starts(topic.name)
        record = self._store.get(key)
        known: dict[int, Any] = dict(record.value) if record is not None else {}
        ops: list[Op] = []
        if local_only:
            offsets = tiering.uploaded_only(self._store, topic.id.bytes, offsets)
        else:
            ops += tiering.log_start_ops(self._store, topic.id.bytes, offsets)
        for index, offset in offsets.items():
            if offset > max(known.get(index, 0), topic.partitions[index].log_start_offset):
                known[index] = offset
        if record is None or known != record.value:
            ops.append(Put(key, known))

        def in_force() -> None:
            for index, offset in offsets.items():
                partition = topic.partitions[index]
                if partition.has_remote_log and not local_only:
                    partition.set_remote_start(offset)
                partition.advance_log_start(offset)
            self.on_log_start_moved(topic)
            delete_in_batches(self._store, self._scheduler, lambda: self._aborted_below(topic, offsets))

        self._apply(topic, ops, in_force, done)

    def _aborted_below(self, topic: Topic, offsets: Mapping[int, int]) -> Iterator[str]:
        for index, offset in offsets.items():
            for segment_id in topic.partitions[index].segments_below(offset):
                for key, record in self._store.scan(keys.aborted_in(segment_id, index)):
                    if record.value[0] < offset:
                        yield key

    # -- shared

    def _apply(self, topic: Topic, ops: list[Op], in_force: Callable[[], None], done: Done) -> None:
        try:
            lsn = self._store.apply(ops).lsn
        except StoreFailed as failure:
            done(storage_error(f"topic {topic.name!r}", failure))
            return

        def durable(error: Exception | None) -> None:
            if error is not None:
                done(storage_error(f"topic {topic.name!r}", error))
                return
            in_force()
            done(None)

        self._store.when_durable(lsn, durable)


def _deleted(topic: Topic) -> KafkaError:
    return KafkaError(ErrorCode.unknown_topic_or_partition, f"topic {topic.name!r} was deleted")
