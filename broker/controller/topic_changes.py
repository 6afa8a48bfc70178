"""Creates, grows, configures and deletes topics on the controller, each with one atomic metadata write.

The nodes create their replicas when the write is committed. A request that creates partitions is answered when all
ranges have leaders, or after `LEADERS_MS`, because clients ask for the leaders right away.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final
from uuid import UUID

from broker.config import topic_names, topic_settings
from broker.controller.writes import Done, commit, stored_topic
from broker.metadata.assignment import Assignment, assign, assigned_ranges, split_evenly
from broker.metadata.backups import Restored
from broker.metadata.placement import NodeView, Usage
from broker.metadata.records import FIRST_GROUP, RangeRecord
from broker.metadata.topic import partitions_by_owner
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from broker.replicas.view import RangesView
from storage.io.clock import Scheduler, Timer
from storage.log.replicated.replica import RangeReplica
from txn import keys
from txn.core.id_blocks import IdBlocks
from txn.ledger import CLUSTER, Charges, Resource
from txn.participant.partition import Partition
from txn.store import ABSENT, Delete, MetaStore, Op, Put
from wire.errors import ErrorCode, KafkaError

Created = Callable[[ReplicatedTopic | KafkaError], None]
LEADERS_MS: Final = 3000


@dataclass(slots=True, eq=False)
class _Waiting:
    """A committed request that waits until its topic has `count` partitions with leaders."""

    name: str
    topic_id: UUID
    count: int
    done: Created


class ControllerTopics:
    """The cluster's topics, with the operations that change them. Lives for one controller term."""

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        topics: RangeTopics,
        view: RangesView,
        nodes: Callable[[], Sequence[NodeView]],
        new_uuid: Callable[[], UUID],
        charges: Charges,
    ) -> None:
        self._charges = charges
        self._store = store
        self._scheduler = scheduler
        self._topics = topics
        self._view = view
        self._nodes = nodes
        self._new_uuid = new_uuid
        self._numbers = IdBlocks(store, keys.GROUP_NUMBERS)
        self._creating: dict[str, list[Created]] = {}
        """By topic: the callbacks of the requests that share its creation."""
        self._waiting: dict[_Waiting, Timer] = {}
        self._uncommitted: deque[tuple[int, RangeRecord]] = deque()
        """New ranges that `topics` does not show yet. The next topic of the same request must be placed around them."""
        self._uncommitted_usage = Usage()
        for key, _ in store.scan(keys.TOPICS):
            self._charge(key)

    def _charge(self, key: str) -> None:
        """Charge the partitions in a topic's latest record to those who created them."""
        record = self._store.get(key)
        self._charges.set(Resource.PARTITIONS, key, partitions_by_owner(record.value) if record else {})

    def _commit(self, name: str, ops: Callable[[], list[Op]], done: Done) -> None:
        commit(self._store, f"topic {name!r}", ops, done)
        self._charge(keys.topic(name))

    # Reading.

    def __iter__(self) -> Iterator[ReplicatedTopic]:
        return iter(self._topics)

    def get(self, name: str) -> ReplicatedTopic | None:
        return self._topics.get(name)

    def get_by_id(self, topic_id: UUID | None) -> ReplicatedTopic | None:
        return self._topics.get_by_id(topic_id)

    def partition(self, topic: ReplicatedTopic | None, index: int) -> Partition:
        return self._topics.partition(topic, index)

    def replica_of(self, group: int) -> RangeReplica | None:
        return self._topics.replica_of(group)

    # Creating.

    def check_new(
        self, name: str, partitions: int, config: Mapping[str, str | None], owner: str = CLUSTER
    ) -> dict[str, str]:
        """Validate a new topic and return its checked settings. Raises KafkaError."""
        topic_names.check_creatable(name)
        if self._store.get(keys.topic(name)) is not None or name in self._creating:
            raise KafkaError(ErrorCode.topic_already_exists, f"topic {name!r} already exists")
        self._check_room(partitions, partitions, owner)
        checked = topic_settings.validate(config)
        topic_settings.check_tiering(checked, self._topics.config, {})
        return checked

    def _check_room(self, partitions: int, added: int, owner: str) -> None:
        limits = self._topics.config.limits
        if not 0 < partitions <= limits.partitions_per_topic:
            raise KafkaError(
                ErrorCode.invalid_partitions,
                f"{partitions} partitions are refused: a topic has 1 to {limits.partitions_per_topic}",
            )
        self._charges.ledger.check(Resource.PARTITIONS, owner, added, ErrorCode.invalid_partitions)

    def check_room_for_replicas(self, nodes: Iterable[int]) -> None:
        """Raise KafkaError(POLICY_VIOLATION) unless each node has room for one more replica per occurrence."""
        self._forget_committed()
        held = self._view.summaries.usage().held + self._uncommitted_usage.held
        reported = self._view.members.directory.max_replicas
        for node, added in Counter(nodes).items():
            limit = reported.get(node) or self._topics.config.limits.replicas_per_node
            if held[node] + added > limit:
                raise KafkaError(
                    ErrorCode.policy_violation,
                    f"node {node} has room for {limit} replicas and holds {held[node]}: raise its open-file limit "
                    "(ulimit -n) or limits.replicas_per_node, or delete topics",
                )

    def create(
        self,
        name: str,
        partitions: int,
        config: Mapping[str, str | None],
        done: Created,
        replication_factor: int = -1,
        assignment: Assignment = (),
        restored: Restored | None = None,
        *,
        owner: str = CLUSTER,
    ) -> None:
        """Create a topic, and call `done` when it is committed and has leaders, or with the error.

        `assignment` must have passed `check_assignment`. Without one, the controller places the replicas.
        """
        try:
            checked = self.check_new(name, partitions, config, owner)
        except KafkaError as refused:
            done(refused)
            return
        topic_id = self._new_uuid()
        self._creating[name] = [done]

        def ops() -> list[Op]:
            record = {"id": topic_id.bytes, "partitions": partitions, "config": checked}
            if owner:
                record["owners"] = {owner: partitions}
            ranges = list(
                self._range_ops(name, topic_id, 0, partitions, replication_factor, assignment, restored)
            )
            if restored:
                record |= restored.topic_fields()
                ranges.append(Put(keys.log_starts(name), dict(enumerate(restored.start_offsets))))
            return [Put(keys.topic(name), record, ABSENT), *ranges]

        def created(result: ReplicatedTopic | KafkaError) -> None:
            for one in self._creating.pop(name):
                one(result)

        waiting = _Waiting(name, topic_id, partitions, created)
        self._commit(name, ops, partial(self._await_leaders, waiting))

    def create_or_join(self, name: str, partitions: int, done: Created, owner: str) -> None:
        """Like `create`, but share the result if another request is already creating the topic."""
        if name in self._creating:
            self._creating[name].append(done)
        else:
            self.create(name, partitions, {}, done, owner=owner)

    def _range_ops(
        self,
        name: str,
        topic_id: UUID,
        first: int,
        count: int,
        factor: int,
        assignment: Assignment,
        restored: Restored | None = None,
        wanted: int = 0,
        existing_ranges: int = 0,
    ) -> Iterator[Put]:
        """Yield the records of the ranges that hold `count` new partitions. Raises KafkaError, StoreFailed."""
        max_ranges = self._topics.config.limits.ranges_per_topic - existing_ranges
        placed = (
            assigned_ranges(first, assignment)
            if assignment
            else self._place(first, count, factor, max_ranges)
        )
        self.check_room_for_replicas(node for _, replicas in placed for node in replicas)
        now_ms = self._scheduler.now_ms()
        for (begin, end), replicas in placed:
            group = self.new_group()
            record = RangeRecord(
                name, topic_id.bytes, begin, end, replicas, now_ms, wanted=wanted, assigned=bool(assignment)
            )
            if restored and any(offsets := restored.start_offsets[begin : end + 1]):
                record = replace(record, start_offsets=tuple(offsets))
            self._uncommitted.append((group, record))
            self._count_uncommitted(record, 1)
            yield Put(keys.replicated_range(group), record.value(), ABSENT)

    def replacement_ops(
        self, group: int, lost: RangeRecord, base_term: int, starts: Mapping[int, int]
    ) -> list[Op]:
        """Return the writes that replace a lost range with an empty one. Raises KafkaError, StoreFailed.

        Args:
            starts: The offset at which each partition's new log begins.
        """
        first, last = lost.first, lost.last
        factor = min(lost.factor, len(self._nodes()) - len(self._view.down_nodes()))
        ((_, replicas),) = self._place(first, last - first + 1, factor, 1)
        record = RangeRecord(
            lost.topic,
            lost.topic_id,
            first,
            last,
            replicas,
            self._scheduler.now_ms(),
            wanted=lost.factor,
            base_term=base_term,
            loss_terms=((first, last, base_term),),
            start_offsets=tuple(starts[index] for index in range(first, last + 1)),
        )
        return [
            Delete(keys.replicated_range(group)),
            Put(keys.replicated_range(self.new_group()), record.value(), ABSENT),
        ]

    def _place(
        self, first: int, count: int, factor: int, max_ranges: int
    ) -> list[tuple[tuple[int, int], tuple[int, ...]]]:
        """Choose one range for each node that could lead one, on the nodes that hold and lead the least."""
        nodes = self._nodes()
        spans = split_evenly(first, count, min(len(nodes), max_ranges))
        self._forget_committed()
        usage = self._view.summaries.usage() + self._uncommitted_usage
        replicas = assign(nodes, usage, len(spans), self._view.replication_factor(factor))
        return list(zip(spans, replicas, strict=True))

    def _forget_committed(self) -> None:
        """Drop the ranges from `_uncommitted` that were committed, deleted or never written. They commit in order."""
        while self._uncommitted:
            group, record = self._uncommitted[0]
            if group not in self._topics.ranges and self._store.get(keys.replicated_range(group)) is not None:
                return
            self._uncommitted.popleft()
            self._count_uncommitted(record, -1)

    def _count_uncommitted(self, record: RangeRecord, count: int) -> None:
        self._uncommitted_usage.add(record.replicas, record.replicas[0], count)

    def _stored_ranges(self, topic: ReplicatedTopic) -> dict[int, RangeRecord]:
        """Return the topic's latest range records, including uncommitted and retired ones."""
        self._forget_committed()
        groups = self._topics.groups_of(topic.name)
        groups += [group for group, record in self._uncommitted if record.topic == topic.name]
        found: dict[int, RangeRecord] = {}
        while groups:
            group = groups.pop()
            stored = self._store.get(keys.replicated_range(group))
            if stored is not None and group not in found and stored.value["topic_id"] == topic.id.bytes:
                found[group] = RangeRecord.of(stored.value)
                groups += [child for child, _, _ in found[group].becomes]
        return dict(sorted(found.items()))

    def range_count(self, topic: ReplicatedTopic) -> int:
        """Return the number of the topic's ranges, including uncommitted ones and those of running splits."""
        ranges = [one for one in self._stored_ranges(topic).values() if not one.retired]
        return len({one.first for one in ranges} | {first for one in ranges for _, first, _ in one.becomes})

    def new_group(self) -> int:
        """Allocate the id of a new Raft group. Raises StoreFailed."""
        return self._numbers.allocate()[0] + FIRST_GROUP

    def _await_leaders(self, waiting: _Waiting, error: KafkaError | None) -> None:
        if error is not None:
            waiting.done(error)
            return
        self._waiting[waiting] = self._scheduler.call_later(LEADERS_MS, self._answer, waiting)
        if self._is_over(waiting):
            self._answer(waiting)

    def reconcile(self) -> None:
        """Answer the requests whose new partitions have leaders, or whose topic was deleted."""
        for waiting in list(filter(self._is_over, self._waiting)):
            self._answer(waiting)

    def _is_over(self, waiting: _Waiting) -> bool:
        topic = self._topics.get_by_id(waiting.topic_id)
        if topic is None or len(topic.partitions) < waiting.count:
            return self._store.get(keys.topic(waiting.name)) is None
        return all(self._view.leader_of(group) is not None for group, _ in topic.groups)

    def _answer(self, waiting: _Waiting) -> None:
        self._waiting.pop(waiting).cancel()
        waiting.done(
            self._topics.get_by_id(waiting.topic_id) or KafkaError(ErrorCode.unknown_topic_or_partition)
        )

    # Changing.

    def check_growth(self, topic: ReplicatedTopic, count: int, owner: str) -> None:
        """Raises KafkaError: INVALID_PARTITIONS unless the topic may grow to `count` partitions."""
        have = len(topic.partitions)
        if count <= have:
            raise KafkaError(
                ErrorCode.invalid_partitions,
                f"topic {topic.name!r} has {have} partitions; the new count {count} must be higher",
            )
        self._check_room(count, count - have, owner)

    def grow(
        self,
        topic: ReplicatedTopic,
        count: int,
        done: Done,
        assignment: Assignment = (),
        owner: str = CLUSTER,
    ) -> None:
        """Grow a topic to `count` partitions. The new ones get new ranges, with the topic's replication factor."""

        def ops() -> list[Op]:
            record = stored_topic(self._store, topic)
            have = record.value["partitions"]
            # The handler checked the request against a count that another request may have raised since.
            problem = f"topic {topic.name!r} has {have} partitions"
            if count <= have:
                raise KafkaError(ErrorCode.invalid_partitions, problem)
            if assignment and len(assignment) != count - have:
                raise KafkaError(ErrorCode.invalid_replica_assignment, problem)
            first = next(one for one in self._stored_ranges(topic).values() if not (one.first or one.retired))
            # There may be too few nodes for the full factor. Placement then adds the other replicas later.
            factor, wanted = min(first.factor, len(first.replicas)), 0 if assignment else first.factor
            existing = self.range_count(topic)
            ranges = self._range_ops(
                topic.name, topic.id, have, count - have, factor, assignment, None, wanted, existing
            )
            owners = dict(Counter(partitions_by_owner(record.value)) + Counter({owner: count - have}))
            return [
                Put(
                    keys.topic(topic.name),
                    {**record.value, "partitions": count, "owners": owners},
                    record.version,
                ),
                *ranges,
            ]

        def grown(result: ReplicatedTopic | KafkaError) -> None:
            done(result if isinstance(result, KafkaError) else None)

        waiting = _Waiting(topic.name, topic.id, count, grown)
        self._commit(topic.name, ops, partial(self._await_leaders, waiting))

    def stored_config(self, topic: ReplicatedTopic) -> dict[str, str]:
        record = self._store.get(keys.topic(topic.name))
        return dict(record.value["config"]) if record is not None else dict(topic.config)

    def configure(self, topic: ReplicatedTopic, config: dict[str, str], done: Done) -> None:
        """Replace the topic's settings with `config`, which must have been validated."""

        def ops() -> list[Op]:
            record = stored_topic(self._store, topic)
            return [Put(keys.topic(topic.name), {**record.value, "config": config}, record.version)]

        self._commit(topic.name, ops, done)

    def delete(self, topic: ReplicatedTopic, done: Done) -> None:
        """Delete the topic's records. Each node then deletes its replicas."""

        def ops() -> list[Op]:
            stored_topic(self._store, topic)
            named = (keys.topic, keys.log_starts)
            ranges = map(keys.replicated_range, self._stored_ranges(topic))
            return [*(Delete(key(topic.name)) for key in named), *map(Delete, ranges)]

        self._commit(topic.name, ops, done)
