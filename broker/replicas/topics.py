"""The topics as one node sees them: the committed records, joined with the local replicas.

A topic appears, or grows, once its record and the ranges of all its partitions have been applied. A partition without a
local replica is served by an `AbsentRange`. After a split or merge, a partition belongs to the child range at once, but
is read from the parent's complete replica until the child's replica exists on this node.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final, cast
from uuid import UUID

from broker.config.broker_config import BrokerConfig
from broker.config.topic_names import SHARDS_TOPIC
from broker.metadata.backups import FORMER_IDS_FIELD, RESTORING_FIELD
from broker.metadata.records import RangeRecord
from broker.metadata.topic import Rules
from broker.metadata.truncations import TRUNCATIONS_FIELD, Truncation
from storage.log.partition import PartitionLog
from storage.log.range_reader import RangeReader
from storage.log.replicated.replica import RangeReplica
from storage.segment.layout import LogConfig
from storage.segment.producers import ProducerBudget, ProducerStates
from txn import keys
from txn.participant.partition import Partition
from txn.store import MetaStore
from wire.errors import ErrorCode, KafkaError

MAX_SHARD_BATCH_BYTES: Final = 32 << 20
"""Above the largest batch of a store, together with the small ones that may share its record."""
SHARD_LINGER_MS: Final = 100
"""Most transactions commit within this time, so their commit finds no flush of the shard's log in progress."""


class AbsentRange(RangeReader):
    """An empty log that stands in for a missing replica. Handlers check leadership first, so it is never written."""

    term = -1
    leads = False
    directory = ""

    def __init__(self, first: int, last: int) -> None:
        budget = ProducerBudget(1, 0)
        super().__init__(
            first,
            last,
            LogConfig(),
            [PartitionLog(index, 0, ProducerStates(budget)) for index in range(first, last + 1)],
        )


@dataclass(slots=True, eq=False)
class ReplicatedTopic:
    """A topic, with its ranges and partitions as this node knows them."""

    name: str
    id: UUID
    config: dict[str, str]
    rules: Rules
    groups: list[tuple[int, int]]
    """(Raft group id, last partition) of each range, in partition order."""
    partitions: list[Partition]
    restoring: frozenset[int] = frozenset()
    """The partitions that a restore is filling. Clients are told that they have no leader."""
    former_ids: tuple[UUID, ...] = ()
    """See `Restored.former_ids`."""
    truncations: Sequence[Any] = ()
    """See `TRUNCATIONS_FIELD`."""

    @property
    def range_count(self) -> int:
        return len(self.groups)

    @property
    def spans(self) -> tuple[tuple[int, int], ...]:
        """The first and last partition of each range, in order."""
        lasts = [-1, *(last for _, last in self.groups)]
        return tuple((before + 1, last) for before, last in pairwise(lasts))

    def group_of(self, index: int) -> int:
        return next(group for group, last in self.groups if index <= last)


class RangeTopics:
    """All topics, by name and by id. `replica_of` returns this node's replica of a Raft group, if it has one."""

    def __init__(self, config: BrokerConfig, replica_of: Callable[[int], RangeReplica | None]) -> None:
        self.config = config
        self._default_rules = Rules.of({}, config)
        self.on_dropped: Callable[[ReplicatedTopic], None] = lambda _: None
        """Called when a topic is deleted."""
        self.on_changed: Callable[[int], None] = lambda _: None
        """Called with each Raft group of a topic whose settings or partitions may have changed."""
        self.on_grown: Callable[[ReplicatedTopic], None] = lambda _: None
        """Called when a topic, which may be new, has got more partitions."""
        self.on_truncated: Callable[[], None] = lambda: None
        """Called when `truncations_of` has changed for some partition."""
        self.changes = 0
        """Incremented whenever a topic is created, deleted or grown."""
        self.topics_lsn = 0
        """The metadata index of the last change or snapshot of topic records that was applied here."""
        self.deletion_lsn = 0
        """The metadata index of the last deletion of a topic that this process has seen."""
        self.ranges: dict[int, RangeRecord] = {}
        """The committed range records, by Raft group id."""
        self.shard_groups: list[int] = []
        """The Raft group of each coordinator shard. Empty until this node has their records."""
        self._ranges_of: dict[str, set[int]] = {}
        self.replica_of = replica_of
        self._records: dict[str, dict[str, Any]] = {}
        self._by_name: dict[str, ReplicatedTopic] = {}
        self._by_id: dict[UUID, ReplicatedTopic] = {}
        self._groups: dict[Partition, int] = {}
        self.changing: set[int] = set()
        """The ranges that are being split or merged, until their records are deleted."""
        self.unfinished: set[int] = set()
        """The ranges whose records have a desired layout, a move, a split or merge, or former replicas."""
        self._by_range_count: defaultdict[int, set[str]] = defaultdict(set)
        self._touched: set[str] = set()

    def __iter__(self) -> Iterator[ReplicatedTopic]:
        return iter(self._by_name.values())

    def __len__(self) -> int:
        return len(self._by_name)

    def get(self, name: str) -> ReplicatedTopic | None:
        return self._by_name.get(name)

    def get_by_id(self, topic_id: UUID | None) -> ReplicatedTopic | None:
        return self._by_id.get(topic_id) if topic_id is not None else None

    def partition(self, topic: ReplicatedTopic | None, index: int) -> Partition:
        """Return a partition by index. Raises KafkaError(UNKNOWN_TOPIC_OR_PARTITION) if there is none."""
        if topic is None or not 0 <= index < len(topic.partitions):
            raise KafkaError(ErrorCode.unknown_topic_or_partition)
        return topic.partitions[index]

    def truncations_of(self, topic_id: UUID, index: int) -> list[Truncation]:
        topic = self._by_id.get(topic_id)
        events = topic.truncations if topic is not None else ()
        return [(term, ends[index]) for term, ends in events if index in ends]

    def is_restoring(self, partition: Partition) -> bool:
        topic = self._by_name.get(partition.topic)
        return topic is not None and partition.index in topic.restoring

    def group_of(self, partition: Partition) -> int | None:
        """Return the Raft group of the partition's range, or None if the topic was deleted."""
        return self._groups.get(partition)

    def serving_group(self, partition: Partition) -> int | None:
        """Return the parent group whose replica serves the partition on this node, if any; otherwise `group_of`."""
        group = self._groups.get(partition)
        record = self.ranges.get(group) if group is not None else None
        for one in record.parents if record is not None else ():
            if partition.log is self.replica_of(one):
                return one
        return group

    def groups_of(self, name: str) -> list[int]:
        """Return all ranges of topic `name`, including retired ones."""
        return sorted(self._ranges_of.get(name, ()))

    def with_more_ranges_than(self, count: int) -> set[str]:
        """Return the names of the topics that have more than `count` ranges."""
        return {name for ranges, names in self._by_range_count.items() if ranges > count for name in names}

    def log_config(self, record: RangeRecord) -> LogConfig:
        """Return the log settings for a replica of this range."""
        if record.holds_shards:
            return LogConfig(
                segment_bytes=self.config.coordinator_segment_bytes,
                max_batch_bytes=MAX_SHARD_BATCH_BYTES,
                flush_linger_ms=SHARD_LINGER_MS,
                is_internal=True,
            )
        topic = self._records.get(record.topic)
        config = dict(topic["config"]) if topic is not None and topic["id"] == record.topic_id else {}
        return self._rules(config).log_config(self.config)

    def _rules(self, config: dict[str, str]) -> Rules:
        """Most topics have no settings, and one commit may create hundreds of them."""
        return Rules.of(config, self.config) if config else self._default_rules

    def knows_all(self, store: MetaStore) -> bool:
        """Return whether this object already reflects all topics and ranges in `store`."""
        records = [(key[len(keys.TOPICS) :], record.value) for key, record in store.scan(keys.TOPICS)]
        told = {keys.replicated_range(group): one.retired for group, one in self.ranges.items()}
        if {key: one.value.get("retired", False) for key, one in store.scan(keys.RANGES)} != told:
            return False
        return len(records) == len(self) and all(
            (topic := self.get(name)) is not None
            and topic.id.bytes == value["id"]
            and len(topic.partitions) == value["partitions"]
            for name, value in records
        )

    # Applying records. Call `settle` after each batch.

    def topic_is(self, name: str, value: dict[str, Any] | None) -> None:
        self._touched.add(name)
        if value is None:
            self._records.pop(name, None)
        else:
            self._records[name] = value

    def range_is(self, group: int, record: RangeRecord | None) -> None:
        before = self.ranges.pop(group, None)
        self.changing.discard(group)
        self.unfinished.discard(group)
        if before is not None:
            self._ranges_of[before.topic].discard(group)
            self._touched.add(before.topic)
        if record is not None:
            self.ranges[group] = record
            self._ranges_of.setdefault(record.topic, set()).add(group)
            self._touched.add(record.topic)
            if record.becomes:
                self.changing.add(group)
            if record.desired or record.target or record.becomes or record.left:
                self.unfinished.add(group)

    def settle(self) -> None:
        """Rebuild the topics whose records changed."""
        touched, self._touched = self._touched, set()
        if SHARDS_TOPIC in touched:
            groups = (group for group in self.groups_of(SHARDS_TOPIC) if not self.ranges[group].retired)
            spans = sorted((self.ranges[group].first, self.ranges[group].last, group) for group in groups)
            self.shard_groups = [group for first, last, group in spans for _ in range(first, last + 1)]
        for name in touched:
            record = self._records.get(name)
            topic = self._by_name.get(name)
            if topic is not None and (record is None or topic.id.bytes != record["id"]):
                self._drop(topic)
                topic = None
            if record is not None:
                self._make(name, record, topic)
            elif not self._ranges_of.get(name):
                self._ranges_of.pop(name, None)

    def _make(self, name: str, record: dict[str, Any], topic: ReplicatedTopic | None) -> None:
        groups = sorted(
            (one.first, one.last, group)
            for group in self._ranges_of.get(name, ())
            if (one := self.ranges[group]).topic_id == record["id"] and not one.retired
        )
        if sum(last - first + 1 for first, last, _ in groups) != record["partitions"]:
            return  # the records of its other ranges are still to come
        config = dict(record["config"])
        if topic is None:
            topic_id = UUID(bytes=record["id"])
            topic = ReplicatedTopic(name, topic_id, config, self._rules(config), [], [])
            self._by_name[name] = self._by_id[topic_id] = topic
        elif config != topic.config:
            topic.config, topic.rules = config, self._rules(config)
            self._put_in_force(topic)
        if RESTORING_FIELD in record:
            topic.restoring = frozenset(record[RESTORING_FIELD])
            topic.former_ids = tuple(UUID(bytes=one) for one in record.get(FORMER_IDS_FIELD, ()))
        self._by_range_count[topic.range_count].discard(name)
        topic.groups = [(group, last) for _, last, group in groups]
        self._by_range_count[topic.range_count].add(name)
        for first, last, group in groups:
            self.on_changed(group)
            # A node that was behind may learn of added partitions only after they were merged with old ones.
            if known := topic.partitions[first : last + 1]:
                self._groups |= dict.fromkeys(known, group)
                self._serve(group)
            if last >= len(topic.partitions):
                self._grow(topic, group, len(topic.partitions), last)
        if len(record.get(TRUNCATIONS_FIELD, ())) > len(topic.truncations):
            topic.truncations = record[TRUNCATIONS_FIELD]
            self.on_truncated()

    def _put_in_force(self, topic: ReplicatedTopic) -> None:
        for group, _ in topic.groups:
            self.on_changed(group)
            replica = self.replica_of(group)
            if replica is not None:
                replica.reconfigure(topic.rules.log_config(self.config))

    def _grow(self, topic: ReplicatedTopic, group: int, first: int, last: int) -> None:
        absent = cast(RangeReplica, AbsentRange(first, last))
        added = [
            Partition(topic.name, topic.id, index, self._log_of(group, index) or absent)
            for index in range(first, last + 1)
        ]
        topic.partitions += added
        self._groups |= dict.fromkeys(added, group)
        self.changes += 1
        self.on_grown(topic)

    def _log_of(self, group: int, index: int) -> RangeReplica | None:
        """Return the local replica of `group`, or else of a parent, that holds partition `index`."""
        for one in (group, *self.ranges[group].parents):
            record = self.ranges.get(one)
            replica = self.replica_of(one) if record is not None else None
            if replica is not None and replica.first <= index <= replica.last:
                return replica
        return None

    def _serve(self, group: int) -> None:
        """Point each partition of the range at its current local replica."""
        record = self.ranges[group]
        absent = cast(RangeReplica, AbsentRange(record.first, record.last))
        for partition in self.served_by(group):
            log = self._log_of(group, partition.index)
            if log is None and not isinstance(partition.log, AbsentRange):
                partition.serve_from(absent)
            elif log is not None and partition.log is not log:
                partition.serve_from(log)
            else:
                continue
            partition.wake()

    def _drop(self, topic: ReplicatedTopic) -> None:
        del self._by_name[topic.name]
        del self._by_id[topic.id]
        self._by_range_count[topic.range_count].discard(topic.name)
        self.changes += 1
        self.on_dropped(topic)
        for partition in topic.partitions:
            self._groups.pop(partition, None)
            partition.wake()  # waiting fetches answer that the topic is gone

    # Events from local replicas.

    def served_by(self, group: int) -> list[Partition]:
        """Return the partitions of a range, or an empty list if its topic is unknown."""
        record = self.ranges.get(group)
        topic = self._by_name.get(record.topic) if record is not None else None
        if record is None or topic is None or topic.id.bytes != record.topic_id:
            return []
        return topic.partitions[record.first : record.last + 1]

    def replica_changed(self, group: int) -> None:
        """Serve from the replica of `group` that was just opened or replaced, or stop serving from one that is gone."""
        record = self.ranges.get(group)
        if record is not None:
            for one in [child for child, _, _ in record.becomes] if record.retired else [group]:
                if one in self.ranges:
                    self._serve(one)

    def progressed(self, group: int, partitions: Iterable[int]) -> None:
        record = self.ranges.get(group)
        topic = self._by_name.get(record.topic) if record is not None else None
        if record is not None and topic is not None and record.last < len(topic.partitions):
            known = topic.partitions
            for index in partitions:
                if known[index].waiters:
                    known[index].wake()

    def wake(self, group: int) -> None:
        """Wake the requests that wait on the range's partitions, because it has a new leader or has retired."""
        for partition in self.served_by(group):
            partition.wake()

    def reconfigure(self, config: BrokerConfig) -> None:
        """Apply changed broker defaults to all topics."""
        self.config = config
        self._default_rules = Rules.of({}, config)
        for topic in self._by_name.values():
            topic.rules = self._rules(topic.config)
            self._put_in_force(topic)
