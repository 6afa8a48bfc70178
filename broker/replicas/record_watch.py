"""Applies committed topic and range records to this node's topics and replicas, in log order."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from broker.metadata.records import RangeRecord
from broker.replicas.manager import ReplicaManager
from broker.replicas.reassignment import ReplicaReassigner
from broker.replicas.topics import RangeTopics
from txn import keys
from txn.store import Change, Event, MetaStore, Snapshot


class RecordWatch:
    """Passes committed `/topic/` and `/range/` changes to this node's topics, replica manager and reassigner.

    Args:
        on_gone: Called with the id of a deleted range.
        on_topics_deleted: Called once for each batch of changes that deletes topics.
        on_settled: Called after each batch of changes.
    """

    def __init__(
        self,
        topics: RangeTopics,
        replica_manager: ReplicaManager,
        reassigner: ReplicaReassigner,
        *,
        on_gone: Callable[[int], None],
        on_topics_deleted: Callable[[], None],
        on_settled: Callable[[], None],
    ) -> None:
        self._topics = topics
        self._replica_manager = replica_manager
        self._reassigner = reassigner
        self._on_gone = on_gone
        self._on_topics_deleted = on_topics_deleted
        self._on_settled = on_settled

    def watch(self, view: MetaStore) -> None:
        view.watch(self._on_ranges, prefix=keys.RANGES)
        view.watch(self._on_topics, prefix=keys.TOPICS)

    def _on_topics(self, events: list[Event]) -> None:
        deletion_lsn = self._topics.deletion_lsn
        for event in events:
            if isinstance(event, Snapshot):
                named = {entry.key[len(keys.TOPICS) :]: entry.record.value for entry in event.entries}
                for topic in list(self._topics):
                    if topic.name not in named:
                        self._topics.topic_is(topic.name, None)
                for name, value in named.items():
                    self._topics.topic_is(name, value)
            else:
                self._topics.topic_is(event.key[len(keys.TOPICS) :], _value(event))
                if event.new is None:
                    self._topics.deletion_lsn = event.lsn
        self._topics.topics_lsn = events[-1].lsn
        if self._topics.deletion_lsn != deletion_lsn:
            self._on_topics_deleted()
        self._settle()

    def _on_ranges(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, Snapshot):
                named = {
                    keys.parse_range(entry.key): RangeRecord.of(entry.record.value) for entry in event.entries
                }
                for group in set(self._topics.ranges) - set(named):
                    self._range_is(group, None, event.lsn)
                for group, told in named.items():
                    self._range_is(group, told, event.lsn)
            else:
                value = _value(event)
                record = RangeRecord.of(value) if value is not None else None
                self._range_is(keys.parse_range(event.key), record, event.lsn)
        self._settle()

    def _range_is(self, group: int, record: RangeRecord | None, lsn: int) -> None:
        self._topics.range_is(group, record)
        if record is None:
            self._replica_manager.on_record_deleted(group)
            self._on_gone(group)
        else:
            self._replica_manager.on_record(group, record, lsn)
            self._reassigner.touch(group)

    def _settle(self) -> None:
        self._topics.settle()
        self._on_settled()


def _value(event: Change) -> Any:
    return event.new.value if event.new is not None else None
