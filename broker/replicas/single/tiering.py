"""Connects tiered storage to the topics and the metadata store of a single broker."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from uuid import UUID

from broker.metadata.topic import Topic
from broker.peers.ranges import CommitManifest
from broker.replicas.single.cleanup_log import TopicLog
from broker.replicas.single.topic_changes import Done, TopicChanges
from broker.replicas.single.topics import Topics
from broker.tiering import records
from broker.tiering.catalog import Catalog
from storage.segment.format import CorruptLog
from storage.tiered.jobs import Description
from txn import keys
from txn.coordinator.resolution import Resolution
from txn.store import MetaStore


class SingleBrokerEngine:
    """The `broker.tiering.interfaces.Engine` of a single broker."""

    def __init__(
        self, topics: Topics, changes: TopicChanges, store: MetaStore, resolution: Resolution, cluster_id: str
    ) -> None:
        self._topics = topics
        self._changes = changes
        self._store = store
        self._resolution = resolution
        self._cluster_id = cluster_id

    def feed(self, catalog: Catalog) -> None:
        """Load the recovered records into `catalog`, and pass on each later change once it is durable."""
        store = self._store

        def when_durable(apply: Callable[[], None]) -> None:
            store.when_durable(store.lsn, lambda error: apply() if error is None else None)

        catalog.load(store.scan(keys.TIERED))
        catalog.watch(store, when_durable)

    def topic(self, topic_id: UUID) -> Topic | None:
        return self._topics.get_by_id(topic_id)

    def describe(self, topic: Topic) -> Description:
        bounds = tuple((log.first, log.last) for log in topic.ranges)
        return Description(topic.name, topic.id, self._cluster_id, topic.config, 1, bounds)

    def led_logs(self, topic: Topic) -> list[TopicLog]:
        return [TopicLog(topic, self._topics, self._resolution)]

    def commit(self, request: CommitManifest) -> None:
        records.commit(self._store, request)

    def move_local_starts(self, topic: Topic, offsets: Mapping[int, int], done: Done) -> None:
        self._changes.move_log_starts(topic, offsets, done, local_only=True)

    def report_damage(self, log: TopicLog, damage: CorruptLog) -> None:
        """There is no other copy to repair it from. The upload keeps failing, which is reported as a problem."""

    def controller_store(self) -> MetaStore:
        return self._store
