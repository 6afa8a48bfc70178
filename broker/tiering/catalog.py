"""This node's copy of the committed `/tiered/` records, and the set of topics that are tiered."""

from __future__ import annotations

from collections.abc import Callable
from uuid import UUID

from broker.metadata.backups import BackupRecord
from broker.metadata.topic import TopicView
from broker.tiering.records import RemoteRecord, is_tiered
from raftish.tasks import Signal
from txn import keys
from txn.store import Event, MetaStore, Record, Snapshot


class Catalog:
    """Follows the metadata store, and keeps `Partition.remote_start` up to date.

    Attributes:
        enabled: The ids of the topics with `remote.storage.enable=true`, by name.
        changed: Notified when `records` or `enabled` has changed.
    """

    def __init__(self, find_topic: Callable[[UUID], TopicView | None]) -> None:
        self.records: dict[UUID, RemoteRecord] = {}
        self.enabled: dict[str, UUID] = {}
        self.changed = Signal()
        self._find_topic = find_topic
        self._store: MetaStore | None = None

    @property
    def backup(self) -> BackupRecord:
        """The committed record, which is at least as new as `records`."""
        return BackupRecord.stored(self._store) if self._store is not None else BackupRecord()

    def watch(self, store: MetaStore) -> None:
        """Follow the committed records of `store`."""
        self._store = store
        store.watch(self._on_records, prefix=keys.TIERED)
        store.watch(self._on_topics, prefix=keys.TOPICS)

    def attach(self, topic: TopicView) -> None:
        """Give a topic's partitions their log start offsets. Call this when the topic's object is created or grows."""
        record = self.records.get(topic.id)
        if record is not None:
            for partition in topic.partitions:
                partition.set_remote_start(record.start(partition.index))

    def _set(self, stored: Record) -> None:
        record = RemoteRecord.of(stored.value)
        topic_id = UUID(bytes=record.topic_id)
        self.records[topic_id] = record
        topic = self._find_topic(topic_id)
        if topic is not None:
            self.attach(topic)

    def _on_records(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, Snapshot):
                self.records.clear()
                for entry in event.entries:
                    self._set(entry.record)
            elif event.new is not None:
                self._set(event.new)
            else:
                self.records.pop(UUID(event.key.removeprefix(keys.TIERED)), None)
        self.changed.notify()

    def _on_topics(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, Snapshot):
                self.enabled.clear()
                for entry in event.entries:
                    self._set_topic(entry.key, entry.record)
            else:
                self._set_topic(event.key, event.new)
        self.changed.notify()

    def _set_topic(self, key: str, record: Record | None) -> None:
        name = key.removeprefix(keys.TOPICS)
        if record is not None and is_tiered(record.value):
            self.enabled[name] = UUID(bytes=record.value["id"])
        else:
            self.enabled.pop(name, None)
