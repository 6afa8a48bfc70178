"""Plans the metadata changes of an unsafe recovery. No I/O. See docs/raft.md, "Unsafe recovery".

Each range falls into one of three cases:

- This node has a replica. It becomes the only member.
- The range is assigned to this node but has not started here. It is created, empty or from its parents.
- Otherwise the range is lost. It stays without a leader, or an empty range replaces it (`replace_lost`).

The metadata and the range logs may be from different moments, so the plan restores these invariants:

- `/log-start` does not reach beyond the end of a log, because those offsets will be reused.
- Nor does it lie before a log's oldest segment, because a start would take that for a lost file.
- A tiered topic uploads and deletes nothing until its bucket is known to hold none of those offsets.
- Each `/topic/` record says where its logs end, so that queues deliver the records that reuse offsets.
- A range that starts anew has a loss term, so that no transaction that wrote to it elsewhere commits.
- Producer ids and Raft group ids that the other nodes may have allocated are skipped.

`broker.cli.offline.transaction_plan` plans the outcomes of transactions.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from broker.cli.offline.stopped_node import Records, Replica, ranges_in
from broker.metadata.node_registry import NodeRecord, NodeState
from broker.metadata.records import FIRST_GROUP, RangeRecord
from broker.metadata.truncations import with_truncation
from broker.tiering.records import RemoteRecord, after_unsafe_recovery, is_tiered
from txn import keys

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
    """The result of planning. `puts` are the changes to the metadata."""

    puts: Records = field(default_factory=dict)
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
    out: set[int] = field(default_factory=set)
    """All other known nodes."""


class Planner:
    """Builds a `Plan`.

    `records` is the metadata at the end of this node's log. `now_ms` is wall-clock time.
    """

    def __init__(self, records: Records, here: Here, now_ms: int, *, replace_lost: bool) -> None:
        self._records = records
        self._here = here
        self._now_ms = now_ms
        self._replace_lost = replace_lost
        self._ranges = ranges_in(records)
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
        ends = self._ends()
        self._log_starts(ends)
        self._remote_logs(ends)
        self._truncations(ends)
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
                wanted=_factor_after_recovery(record),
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
        base_term = self._here.base_term
        return replace(
            record,
            replicas=(self._here.node,),
            began=(),
            target=(),
            left=(),
            dropped=(),
            wanted=_factor_after_recovery(record),
            base_term=base_term,
            loss_terms=((record.first, record.last, base_term),),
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
                wanted=_factor_after_recovery(record),
                base_term=self._here.base_term,
                loss_terms=((record.first, record.last, self._here.base_term),),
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

    def _log_starts(self, ends: Mapping[tuple[str, int], int]) -> None:
        starts = {key: dict(value) for key, value in self._records.items() if key.startswith(keys.LOG_STARTS)}
        for group in self._plan.alone:
            record = self._ranges[group]
            for index, offset in self._here.replicas[group].starts.items():
                if offset and not record.holds_shards:
                    known = starts.setdefault(keys.log_starts(record.topic), {})
                    known[index] = max(offset, known.get(index, 0))
        for key, value in starts.items():
            topic = key[len(keys.LOG_STARTS) :]
            for index, offset in value.items():
                if offset > (end := ends.get((topic, index), offset)):
                    self._plan.cut[topic, index] = end, offset
            self._put(
                key, {index: min(offset, ends.get((topic, index), offset)) for index, offset in value.items()}
            )

    def _remote_logs(self, ends: Mapping[tuple[str, int], int]) -> None:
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

    def _truncations(self, ends: Mapping[tuple[str, int], int]) -> None:
        # A lost range that is not replaced reuses no offset, even if this node still has its parent.
        lost = (self._ranges[group] for group in self._plan.lost if group not in self._plan.replaced)
        leaderless = {(one.topic, index) for one in lost for index in range(one.first, one.last + 1)}
        by_key: dict[str, dict[int, int]] = {}
        for (topic, index), end in ends.items():
            if keys.topic(topic) in self._records and (topic, index) not in leaderless:
                by_key.setdefault(keys.topic(topic), {})[index] = end
        for key, topic_ends in by_key.items():
            self._put(key, with_truncation(self._records[key], self._here.base_term, topic_ends))

    # Id counters.

    def _numbers(self) -> None:
        self._put(keys.PRODUCER_IDS, self._records.get(keys.PRODUCER_IDS, 1) + NUMBERS_BETWEEN)
        self._put(keys.GROUP_NUMBERS, self._next_group - FIRST_GROUP)


def _factor_after_recovery(record: RangeRecord) -> int:
    """A topic keeps its replication factor. That of the shards follows the number of nodes, which is now one."""
    return 1 if record.holds_shards else record.factor
