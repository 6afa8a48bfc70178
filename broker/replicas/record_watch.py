"""Applies committed topic and range records to this node's topics and replicas, in log order."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Protocol

from broker.metadata.records import RangeRecord
from broker.replicas.manager import ReplicaManager
from broker.replicas.range_membership import RangeMembership
from broker.replicas.topics import RangeTopics
from txn import keys
from txn.store import Change, Event, MetaStore


class RecordEvents(Protocol):
    def on_range_deleted(self, group: int) -> None: ...

    def on_topics_deleted(self) -> None:
        """Called once for each batch of changes that deletes topics."""

    def on_change(self) -> None:
        """Called after each batch of changes."""


class RecordWatch:
    """Passes committed `/topic/` and `/range/` changes to this node's topics and replicas."""

    def __init__(
        self,
        topics: RangeTopics,
        replica_manager: ReplicaManager,
        range_membership: RangeMembership,
        events: RecordEvents,
    ) -> None:
        self._topics = topics
        self._replica_manager = replica_manager
        self._range_membership = range_membership
        self._events = events

    def watch(self, view: MetaStore) -> None:
        view.watch(self._on_ranges, prefix=keys.RANGES)
        view.watch(self._on_topics, prefix=keys.TOPICS)

    def _on_topics(self, events: list[Event]) -> None:
        deletion_lsn = self._topics.deletion_lsn
        for event in events:
            known = (keys.topic(topic.name) for topic in self._topics)
            for key, value in _changes(event, known):
                self._topics.topic_is(key[len(keys.TOPICS) :], value)
            if isinstance(event, Change) and event.new is None:
                self._topics.deletion_lsn = event.lsn
        self._topics.topics_lsn = events[-1].lsn
        if self._topics.deletion_lsn != deletion_lsn:
            self._events.on_topics_deleted()
        self._settle()

    def _on_ranges(self, events: list[Event]) -> None:
        for event in events:
            for key, value in _changes(event, map(keys.replicated_range, self._topics.ranges)):
                record = RangeRecord.of(value) if value is not None else None
                self._range_is(keys.parse_range(key), record, event.lsn)
        self._settle()

    def _range_is(self, group: int, record: RangeRecord | None, lsn: int) -> None:
        self._topics.range_is(group, record)
        if record is None:
            self._replica_manager.on_record_deleted(group)
            self._events.on_range_deleted(group)
        else:
            self._replica_manager.on_record(group, record, lsn)
            self._range_membership.touch(group)

    def _settle(self) -> None:
        self._topics.settle()
        self._events.on_change()


def _changes(event: Event, known: Iterable[str]) -> list[tuple[str, Any]]:
    """Return the event's keys with their values, or with None if deleted. A snapshot deletes `known` keys it lacks."""
    if isinstance(event, Change):
        return [(event.key, event.new.value if event.new is not None else None)]
    values = {entry.key: entry.record.value for entry in event.entries}
    return [*((key, None) for key in known if key not in values), *values.items()]
