"""Plans the metadata changes of an unsafe recovery. No I/O. See docs/raft.md, "Unsafe recovery".

Each range falls into one of three cases:

- This node has a replica. It becomes the only member.
- The range is assigned to this node but has not started here. It is created, empty or from its parents.
- Otherwise the range is lost. It stays without a leader, or an empty range replaces it (`replace_lost`).

The metadata and the range logs may be from different moments, so the plan restores these invariants:

- `/resolved`, `/aborted` and `/log-start` do not reach beyond the end of a log, because those offsets will be
  reused.
- A tiered topic uploads and deletes nothing until its bucket is known to hold none of those offsets.
- A committed transaction, single or multi-producer, is aborted as a whole if one of its writes is known to be lost.
  The next coordinator decides PREPARING transactions (T1).
- Producer ids and Raft group ids that the other nodes may have allocated are skipped.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from broker.cli.offline.stopped_node import Position, Records, Replica
from broker.metadata.node_registry import NodeRecord, NodeState
from broker.metadata.records import FIRST_GROUP, RangeRecord
from broker.tiering.records import RemoteRecord, after_unsafe_recovery, is_tiered
from txn import keys
from txn.transaction import State

TERMS_BETWEEN: Final = 1000
"""How far a recovered group's term jumps. The other nodes may have used later terms, which clients have seen as
leader epochs.
"""
NUMBERS_BETWEEN: Final = 1_000_000
"""How many producer ids and Raft group ids are skipped, for the same reason."""
NO_END: Final = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class Here:
    """This node's replicas by Raft group. `coming` lists the groups that have not started on this node."""

    node: int
    replicas: Mapping[int, Replica]
    coming: Collection[int]
    base_term: int
    """The first term of new ranges. It is above all known terms and those of the recovered groups."""
    highest_group: int


@dataclass(slots=True)
class Plan:
    """The result of planning. `puts` and `deletes` are the changes to the metadata."""

    puts: Records = field(default_factory=dict)
    deletes: set[str] = field(default_factory=set)
    alone: list[int] = field(default_factory=list)
    """Groups that have a replica on this node."""
    fresh: list[int] = field(default_factory=list)
    """Groups that will be created on this node."""
    lost: list[int] = field(default_factory=list)
    """Groups whose partitions are lost."""
    replaced: list[int] = field(default_factory=list)
    """The lost groups that empty ranges replace."""
    cut: dict[tuple[str, int], tuple[int, int]] = field(default_factory=dict)
    """By (topic, partition): the local end offset, and the higher offset that the metadata refers to."""
    halves: list[keys.TxnKey] = field(default_factory=list)
    """Committed transactions that are aborted because some of their writes are lost."""
    out: set[int] = field(default_factory=set)
    """All other known nodes."""


def positions_of(*records: Records) -> dict[int, tuple[Position, ...]]:
    """Return the positions of all recorded transaction writes, by Raft group."""
    found: dict[int, list[Position]] = {}
    for some in records:
        for key, op in _writes(some):
            group = keys.range_of(op["segment"])
            found.setdefault(group, []).extend((index, key, last) for index, _, last in op["writes"])
    return {group: tuple(positions) for group, positions in found.items()}


def _writes(records: Records) -> Iterator[tuple[keys.TxnKey, dict[str, Any]]]:
    """Yield (transaction key, operation) for each write whose transaction has a record."""
    for path, op in records.items():
        if path.startswith(keys.TXN_OPS) and op["kind"] == "write":
            key = keys.parse_txn(path)
            if keys.txn(key) in records:
                yield key, op


class Planner:
    """Builds a `Plan`.

    `records` is the metadata at the end of this node's log. `settled` holds the deleted transaction records that
    the log still has. `now_ms` is wall-clock time.
    """

    def __init__(
        self, records: Records, settled: Records, here: Here, now_ms: int, *, replace_lost: bool
    ) -> None:
        self._records = records
        self._settled = settled
        self._here = here
        self._now_ms = now_ms
        self._replace_lost = replace_lost
        self._ranges = {
            keys.parse_range(key): RangeRecord.of(value)
            for key, value in records.items()
            if key.startswith(keys.RANGES)
        }
        self._plan = Plan()
        self._next_group = max([FIRST_GROUP, here.highest_group + 1, *(group + 1 for group in self._ranges)])
        self._next_group = max(self._next_group, records.get(keys.GROUP_NUMBERS, 1) + FIRST_GROUP)
        self._next_group += NUMBERS_BETWEEN

    def make(self, members: Collection[int]) -> Plan:
        """Return the plan of the unsafe recovery. `members` are the known members of the metadata group."""
        plan, here = self._plan, self._here
        known = {keys.parse_cluster_node(key) for key in self._records if key.startswith(keys.NODES)}
        known |= {one for record in self._ranges.values() for one in (*record.founders, *record.goal)}
        plan.out = (known | set(members)) - {here.node}
        self._nodes()
        for group, record in sorted(self._ranges.items()):
            self._range(group, record)
        self._outcomes()
        self._log_starts()
        self._remote_logs()
        self._transactions()
        self._numbers()
        return plan

    def _put(self, key: str, value: Any) -> None:
        if self._records.get(key) != value:
            self._plan.puts[key] = value

    # Nodes.

    def _nodes(self) -> None:
        for node in sorted({*self._plan.out, self._here.node}):
            key = keys.cluster_node(node)
            before = NodeRecord(**self._records[key]) if key in self._records else None
            node_state = NodeState.UP if node == self._here.node else NodeState.REMOVED
            if before is None and node_state is NodeState.UP:
                continue  # The node registers itself when it starts.
            if before is None or before.node_state is not node_state:
                changed = replace(
                    before or NodeRecord(node_state.value), state=node_state.value, since_ms=self._now_ms
                )
                self._put(key, asdict(changed))

    # Ranges.

    def _range(self, group: int, record: RangeRecord) -> None:
        key = keys.replicated_range(group)
        if group in self._here.replicas:
            self._plan.alone.append(group)
            self._put(key, self._alone(group, record).value())
        elif group in self._here.coming and self._may_begin(record):
            self._plan.fresh.append(group)
            self._put(key, self._fresh(record).value())
        elif record.retired and not record.lost:
            # Its children hold its partitions, so they decide whether data is lost.
            self._put(key, replace(record, lost=True, target=()).value())
        elif not record.retired:
            self._is_lost(key, group, record)

    def _alone(self, group: int, record: RangeRecord) -> RangeRecord:
        node = self._here.node
        gone = record.holders | set(record.left)
        alone = record
        if record.replicas != (node,) or record.target:
            alone = replace(
                record,
                began=record.founders,
                replicas=(node,),
                target=(),
                step=record.step + 1,
                left=tuple(sorted(gone - {node})),
                dropped=tuple(one for one in record.dropped if one != node),
                wanted=record.factor,
            )
        alone = replace(alone, lost=False)
        if self._here.replicas[group].has_ended and not record.becomes:
            # The log ends with a split or merge that this node's metadata has not seen.
            alone = replace(alone, becomes=((self._new_group(), record.first, record.last),))
        return alone

    def _may_begin(self, record: RangeRecord) -> bool:
        node = self._here.node
        if record.lost or node not in record.holders:
            return False
        if record.parents:
            return all(parent in self._here.replicas for parent in record.parents)
        return node in record.replicas and not record.began

    def _fresh(self, record: RangeRecord) -> RangeRecord:
        base_term = record.base_term
        if record.parents:
            base_term = max(base_term, self._here.base_term)
        return replace(
            record,
            replicas=(self._here.node,),
            began=(),
            target=(),
            left=(),
            dropped=(),
            wanted=record.factor,
            base_term=base_term,
        )

    def _is_lost(self, key: str, group: int, record: RangeRecord) -> None:
        plan = self._plan
        plan.lost.append(group)
        lost = replace(record, lost=True, target=())
        if self._replace_lost:
            plan.replaced.append(group)
            successor = self._new_group()
            lost = replace(lost, retired=True, becomes=((successor, record.first, record.last),))
            empty = RangeRecord(
                record.topic,
                record.topic_id,
                record.first,
                record.last,
                (self._here.node,),
                self._now_ms,
                wanted=record.factor,
                base_term=self._here.base_term,
            )
            self._put(keys.replicated_range(successor), empty.value())
        self._put(key, lost.value())

    def _new_group(self) -> int:
        self._next_group += 1
        return self._next_group - 1

    # Offsets in the metadata.

    def _ends(self) -> dict[tuple[str, int], int]:
        """Return the end offset of each partition that this node will serve."""
        ends: dict[tuple[str, int], int] = {}
        for group in self._plan.fresh:
            record = self._ranges[group]
            ends.update({(record.topic, index): 0 for index in range(record.first, record.last + 1)})
        for group in self._plan.alone:
            record = self._ranges[group]
            for index, end in self._here.replicas[group].ends.items():
                at = record.topic, index
                ends[at] = max(end, ends.get(at, 0))
        for group in self._plan.replaced:
            record = self._ranges[group]
            ends.update({(record.topic, index): 0 for index in range(record.first, record.last + 1)})
        return ends

    def _topics_of_segments(self) -> dict[int, str]:
        """Map each Raft group whose segments this node will serve, ancestors included, to its topic."""
        topics: dict[int, str] = {}
        for group in (*self._plan.alone, *self._plan.fresh):
            record = self._ranges[group]
            topics |= dict.fromkeys((group, *record.before), record.topic)
        return topics

    # fault point: unsafe-recovery.trim-outcomes
    def _outcomes(self) -> None:
        ends, topics = self._ends(), self._topics_of_segments()
        segments = {one for replica in self._here.replicas.values() for one in replica.segments}
        for key, value in self._records.items():
            if key.startswith(keys.RESOLVED):
                segment = int(key[len(keys.RESOLVED) :])
                topic = topics.get(keys.range_of(segment))
                if topic is None:
                    continue
                cut = {index: min(limit, ends.get((topic, index), 0)) for index, limit in value.items()}
                for index, limit in value.items():
                    self._note_cut(ends, (topic, index), limit)
                if segment not in segments:
                    self._plan.deletes.add(key)
                else:
                    self._put(key, cut)
            elif key.startswith(keys.ABORTED):
                segment, index, first = keys.parse_aborted(key)
                topic = topics.get(keys.range_of(segment))
                if topic is None:
                    continue
                last, producer_id = value
                end = ends.get((topic, index), 0)
                if segment not in segments or first >= end:
                    self._plan.deletes.add(key)
                else:
                    self._put(key, [min(last, end - 1), producer_id])

    def _note_cut(self, ends: Mapping[tuple[str, int], int], at: tuple[str, int], offset: int) -> None:
        end = ends.get(at, offset)
        if offset > end:
            self._plan.cut[at] = end, max(offset, self._plan.cut.get(at, (0, 0))[1])

    def _log_starts(self) -> None:
        ends = self._ends()
        for key, value in self._records.items():
            if not key.startswith(keys.LOG_STARTS):
                continue
            topic = key[len(keys.LOG_STARTS) :]
            for index, offset in value.items():
                self._note_cut(ends, (topic, index), offset)
            self._put(
                key, {index: min(offset, ends.get((topic, index), offset)) for index, offset in value.items()}
            )

    def _remote_logs(self) -> None:
        ends = self._ends()
        for key, topic in self._records.items():
            if not key.startswith(keys.TOPICS):
                continue
            name = key[len(keys.TOPICS) :]
            known = self._records.get(keys.tiered(topic["id"]))
            if known is None and not is_tiered(topic):
                continue
            starts = self._records.get(keys.log_starts(name), {})
            indexes = range(topic["partitions"])
            # The lost nodes may have begun to upload without this node hearing of it.
            blank = RemoteRecord(
                topic=name, topic_id=topic["id"], starts=[starts.get(index, 0) for index in indexes]
            )
            record = RemoteRecord.of(known) if known is not None else blank
            # A lost range that is not replaced takes no writes, so it reuses no offset.
            put = after_unsafe_recovery(record, [ends.get((name, index), NO_END) for index in indexes]).put()
            self._put(put.key, put.value)

    # Transactions.

    # fault point: unsafe-recovery.abort-partial-transactions
    def _transactions(self) -> None:
        """Abort committed transactions that have lost a write. A multi-producer transaction is aborted as a whole."""
        units: dict[Any, list[keys.TxnKey]] = {}
        writes: dict[keys.TxnKey, list[dict[str, Any]]] = {}
        for records in (self._records, self._settled):
            for key, header in records.items():
                if key.startswith(keys.TXNS) and self._is_committed(header):
                    txn_key = keys.parse_txn(key)
                    unit = tuple(header["member"][:2]) if header["member"] else txn_key
                    units.setdefault(unit, []).append(txn_key)
            for txn_key, op in _writes(records):
                writes.setdefault(txn_key, []).append(op)
        for members in units.values():
            if any(self._is_half(one, op) for one in members for op in writes.get(one, ())):
                for one in members:
                    self._abort(one, writes.get(one, ()))

    def _is_committed(self, header: dict[str, Any]) -> bool:
        if header["state"] == State.COMMITTED.value:
            return True
        if header["state"] in (State.OPEN.value, State.ABORTED.value) or not header["member"]:
            return False
        sink, batch, _ = header["member"]
        group = self._records.get(keys.txn_group(sink, batch))
        return group is not None and group["state"] == State.COMMITTED.value

    # fault point: unsafe-recovery.is-partly-lost
    def _is_half(self, key: keys.TxnKey, op: dict[str, Any]) -> bool:
        """Whether one of the writes in `op` is missing on this node."""
        group = keys.range_of(op["segment"])
        record = self._ranges.get(group)
        if keys.topic(op["topic"]) not in self._records:
            return False  # The topic was deleted, and these writes with it.
        starts = self._records.get(keys.log_starts(op["topic"]), {})
        wanted = [(index, key, last) for index, _, last in op["writes"] if last >= starts.get(index, 0)]
        replica = self._here.replicas.get(group)
        if replica is not None:
            return any(one in replica.lost for one in wanted)
        # A group without a record is an ancestor of other ranges, and is present either completely or not at all.
        return bool(wanted) and record is not None and (not record.retired or self._is_fresh(record))

    def _is_fresh(self, record: RangeRecord) -> bool:
        """Whether none of the range's children has a replica on this node."""
        return not any(child in self._here.replicas for child, _, _ in record.becomes)

    def _abort(self, key: keys.TxnKey, ops: Collection[dict[str, Any]]) -> None:
        plan = self._plan
        plan.halves.append(key)
        header = self._records.get(keys.txn(key))
        if header is not None:
            self._put(keys.txn(key), {**header, "state": State.ABORTED.value})
        ends = self._ends()
        segments = {one for replica in self._here.replicas.values() for one in replica.segments}
        for op in ops:
            for index, first, last in op["writes"]:
                end = ends.get((op["topic"], index), 0)
                if op["segment"] in segments and first < end:
                    # Without this, batches below `/resolved` would be visible once the transaction's record is
                    # deleted.
                    self._put(keys.aborted(op["segment"], index, first), [min(last, end - 1), key[0]])

    # Id counters.

    def _numbers(self) -> None:
        self._put(keys.PRODUCER_IDS, self._records.get(keys.PRODUCER_IDS, 1) + NUMBERS_BETWEEN)
        self._put(keys.GROUP_NUMBERS, self._next_group - FIRST_GROUP)
