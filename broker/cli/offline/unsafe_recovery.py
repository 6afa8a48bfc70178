"""Makes one stopped node the only member of its cluster. See docs/raft.md, "Unsafe recovery".

This is the only operation that can lose acknowledged data. It appends a membership entry, in a much higher term, to
the metadata log and to each local range. The node then elects itself and commits everything in its logs.
`broker.cli.offline.recovery_plan` plans the changes to the metadata.

Each step is durable before the next:

1. Write RECOVERING, which blocks a start until the recovery has finished (`broker.app.fenced_nodes`).
2. Record the fenced nodes.
3. Raise the term in every hard state, so that no log is ever ahead of its hard state.
4. Recover each range as a start would, and append the membership entry.
5. Append the outcomes of `broker.cli.offline.transaction_plan` to the ranges.
6. Append the metadata changes, then the membership entry.
7. Write RECOVERED and remove RECOVERING.

Every step can be repeated, so an interrupted recovery is simply run again.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Final

import msgpack

from broker.app import fenced_nodes
from broker.cli.offline.recovery_plan import TERMS_BETWEEN, Here, Plan, Planner
from broker.cli.offline.shard_records import ShardRecords, read_shards
from broker.cli.offline.stopped_node import (
    Metadata,
    NullScheduler,
    Replica,
    has_files,
    inspect_replica,
    is_range,
    open_hard_states,
    scanned,
)
from broker.cli.offline.transaction_plan import Coordinators, TransactionPlan, TransactionPlanner
from broker.cli.offline.transaction_traces import Tail, read_tail
from broker.controller.bootstrap import ClusterBootstrap
from broker.controller.node_join import BOOTSTRAP_FILE, read_state
from broker.metadata.cluster_view import range_name
from broker.metadata.data_directory import (
    HARD_STATES,
    REMOVED,
    ForeignDataDirectory,
    owner_of,
)
from broker.metadata.fatal import Fatal
from broker.metadata.records import RangeRecord, directory
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.loss_record import LossRecord
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.raft.metadata_log import MetadataLog, encode_record
from raftish.core import membership
from raftish.core.entries import Entry, HardState, Kind
from raftish.core.membership import Membership
from storage.io.disk import Disk
from storage.log.range_reader import RangeReader
from storage.log.replicated.install_snapshot import is_taking_over
from storage.log.replicated.replica import RangeReplica
from storage.recovery.replica_recovery import ReplicaRecovery, open_replica
from storage.segment.format import SIDECAR_SUFFIX, CorruptLog
from storage.segment.layout import RangeHooks
from storage.segment.numbering import MEMBERSHIP, NORMAL
from storage.segment.numbering import Entry as StoredEntry
from storage.segment.payloads import Outcomes, encode_transaction_entry
from txn import keys
from txn.store.core.ops import RESERVED
from wire.errors import KafkaError
from wire.records.encoding import Record

OPS_IN_BATCH: Final = 1000


class CannotRecover(Exception):
    """The node cannot be recovered. The message gives the reason."""


@dataclass(slots=True)
class Found:
    """The state found in a stopped node's data directory."""

    node: int
    members: Membership
    """The last known membership of the metadata group."""
    last_term: int
    last_index: int
    """The term and index of the last entry of the metadata log."""
    ranges: dict[int, RangeRecord]
    replicas: dict[int, Replica] = field(default_factory=dict)
    """By Raft group."""
    promised: dict[int, int] = field(default_factory=dict)
    """The term in each Raft group's hard state."""
    replaced: list[int] = field(default_factory=list)
    """Groups with an unfinished snapshot installation, which the recovery completes."""
    unnamed: list[int] = field(default_factory=list)
    """Groups that have a hard state slot but no record. They are deleted."""
    coming: set[int] = field(default_factory=set)
    highest_term: int = 0
    highest_group: int = 0

    @property
    def is_alone(self) -> bool:
        return self.members == Membership(frozenset({self.node}))


class Recovery:
    """The constructor reads the data directory and builds `plan`. Only `carry_out` changes files.

    Raises:
        CannotRecover, OSError, Fatal, CorruptLog.
    """

    def __init__(self, disk: Disk, now_ms: int, number: int, *, replace_lost: bool = False) -> None:
        """`number` is a random id of at most 63 bits for this recovery, known only to the recovered cluster."""
        self._disk = disk
        self._now_ms = now_ms
        self._number = number
        self._replace_lost = replace_lost
        self.is_cut_short = disk.exists(fenced_nodes.RECOVERING)
        try:
            self._node = owner_of(disk)
            if disk.exists(REMOVED):
                raise CannotRecover(
                    f"node {self._node} was removed from its cluster, so its data is out of date"
                )
            self.found, self._metadata = self._inspect()
        except (ForeignDataDirectory, ValueError) as error:
            raise CannotRecover(str(error)) from error
        found = self.found
        if self._node not in found.members.voters:
            raise CannotRecover(
                f"node {self._node} was not a voter in the metadata group, so it may lack long-acknowledged data"
            )
        is_waited_for = replace_lost and any(one.lost and not one.retired for one in found.ranges.values())
        if found.is_alone and not self.is_cut_short and not is_waited_for:
            raise CannotRecover(f"node {self._node} is the only member already")
        self._base_term = found.highest_term + 2 * TERMS_BETWEEN
        self.plan = self._planned()
        self.transactions = self._planned_transactions()
        self._terms: dict[int, int] = {}
        """The terms that `carry_out` has written to the hard states."""

    # Inspection.

    def _inspect(self) -> tuple[Found, Metadata]:
        never_joined = "the node has never taken part in a group"
        if not self._disk.exists(HARD_STATES):
            raise CannotRecover(never_joined)
        with closing(open_hard_states(self._disk)) as table:
            if METADATA_GROUP not in table:
                raise CannotRecover(never_joined)
            metadata = Metadata(self._disk)
            found = Found(
                self._node,
                metadata.members or Membership(frozenset(self._founders())),
                metadata.last_term,
                metadata.last_index,
                metadata.ranges,
            )
            self._inspect_ranges(found, table)
        found.highest_term = max([found.highest_term, *map(metadata.leader_epoch, found.ranges)])
        return found, metadata

    def _founders(self) -> tuple[int, ...]:
        try:
            data = read_state(self._disk, BOOTSTRAP_FILE)
        except Fatal as damage:
            raise CannotRecover(f"the cluster's members are unknown because {damage}") from damage
        if data is None:
            raise CannotRecover(f"the cluster's members are unknown because {BOOTSTRAP_FILE} is missing")
        return ClusterBootstrap.unpacked(self._node, data).founders

    def _inspect_ranges(self, found: Found, table: HardStateTable) -> None:
        for group, record in found.ranges.items():
            if self._is_here(table, group, record):
                found.promised[group] = table.state(group).term
                if is_taking_over(self._disk, directory(group)):
                    found.replaced.append(group)
                else:
                    found.replicas[group] = self._inspect_replica(group, record)
            elif group not in table or table.is_coming(group) or self._is_new(table, group, record):
                found.coming.add(group)
        known = [group for group in table.groups if is_range(group)]
        found.unnamed = [group for group in known if group not in found.ranges]
        terms = [table.state(group).term for group in (*known, METADATA_GROUP)]
        logs = [replica.last_term for replica in found.replicas.values()]
        found.highest_term = max(
            [found.last_term, *terms, *logs, *(one.base_term for one in found.ranges.values())]
        )
        found.highest_group = max([*known, *found.ranges, 0])

    def _inspect_replica(self, group: int, record: RangeRecord) -> Replica:
        try:
            return inspect_replica(self._disk, group, record)
        except CorruptLog as error:
            raise _damaged(record, error) from error

    def _is_here(self, table: HardStateTable, group: int, record: RangeRecord) -> bool:
        if group not in table or table.has_left(group) or table.is_coming(group):
            return False
        # A replica that was being created may have a partial file. `has_files` checks that a child is complete.
        is_made = bool(record.parents) or not self._is_new(table, group, record)
        return is_made and has_files(self._disk, group, record)

    def _is_new(self, table: HardStateTable, group: int, record: RangeRecord) -> bool:
        """Whether the replica is still in its initial state and was not removed."""
        if table.has_left(group):
            return False
        state = table.state(group)
        # A running or interrupted recovery may have given it a term that its record does not have yet.
        is_under_way = self._disk.exists(fenced_nodes.RECOVERING)
        was_given = is_under_way and state.vote is None and not has_files(self._disk, group, record)
        return was_given or state.is_initial(record.base_term)

    def _planned(self) -> Plan:
        found = self.found
        here = Here(
            found.node,
            {**found.replicas, **dict.fromkeys(found.replaced, _UNKNOWN)},
            found.coming,
            self._base_term,
            found.highest_group,
        )
        planner = Planner(self._metadata.records, here, self._now_ms, replace_lost=self._replace_lost)
        return planner.make(found.members.voters | found.members.learners)

    @contextmanager
    def _scanned(self, group: int) -> Iterator[ReplicaRecovery]:
        record = self.found.ranges[group]
        try:
            with scanned(self._disk, directory(group), record.id, *record.log_span) as scan:
                yield scan
        except (CorruptLog, KafkaError) as error:
            raise _damaged(record, error) from error

    def _read_shards(self) -> dict[int, ShardRecords]:
        """Read each shard from the local range that has most of it. During a split that may be the parent."""
        shards: dict[int, ShardRecords] = {}
        for group in self.found.replicas:
            if self.found.ranges[group].holds_shards:
                with self._scanned(group) as scan:
                    log = RangeReader(scan.first, scan.last, scan.config, scan.partitions)
                    record = self.found.ranges[group]
                    for number, found in read_shards(log, range(record.first, record.last + 1)).items():
                        if number not in shards or found.end_offset > shards[number].end_offset:
                            shards[number] = found
        return shards

    def _planned_transactions(self) -> TransactionPlan:
        found, coordinators = self.found, Coordinators(self._read_shards())
        known = {*coordinators.headers, *(key for one in found.replicas.values() for key in one.unresolved)}
        producers = {producer_id for producer_id, _, _ in coordinators.headers}
        tails: dict[int, Tail] = {}
        for group in found.replicas:
            if not found.ranges[group].holds_shards:
                with self._scanned(group) as scan:
                    tails[group] = read_tail(
                        scan, lambda key: key in known or coordinators.is_newer(key), producers
                    )
        replicas = {**found.replicas, **dict.fromkeys(found.replaced, _UNKNOWN)}
        return TransactionPlanner(coordinators, found.ranges, replicas, tails).make()

    # Changes.

    def carry_out(self, when: str) -> str:
        """Perform the recovery, and return the line that it adds to the history. Blocks until all is durable."""
        disk = self._disk
        before = self.found
        fenced_nodes.begin(disk)
        fenced_nodes.record_fenced_nodes(disk, self.plan.out, self._number)
        # No peer is left to rebuild this node from, so what it has is accepted as it is.
        LossRecord(disk).accept_losses()
        self._write_hard_states(self.plan)
        for group in (*before.replicas, *before.replaced):
            self._make_sole_voter(group, before.ranges[group])
        # Plan again, because opening the replicas has cut torn tails and completed snapshot installations.
        self.found, self._metadata = self._inspect()
        self.plan = plan = self._planned()
        self.transactions = self._planned_transactions()
        for group, entries in self.transactions.entries.items():
            self._append_outcomes(group, entries)
        self._write_metadata(plan)
        lost = ", ".join(sorted(self.lost_names())) or "none"
        line = (
            f"{when}: node {before.node} was recovered without {_names(plan.out)}, from metadata entry "
            f"{before.last_index} of term {before.last_term} and with {len(plan.alone)} ranges; lost ranges: {lost}; "
            "writes that were acknowledged without this node are lost"
        )
        fenced_nodes.end(disk, line)
        return line

    def lost_names(self) -> list[str]:
        """Return the topic and partitions of each lost range."""
        return [name_of(self.found.ranges[group]) for group in self.plan.lost]

    def _recovered_state(self, last_term: int) -> HardState:
        """A term beyond all that the other nodes may have used. It is a loss term: they may have had more entries."""
        term = last_term + TERMS_BETWEEN
        return HardState(term, self._node, loss_term=term)

    def _write_hard_states(self, plan: Plan) -> None:
        """Write the new hard states. They date from the next metadata entry, so older range records are ignored."""
        with closing(HardStateTable(self._disk, NullScheduler(), HARD_STATES)) as table:
            since = self.found.last_index + 1
            for group in plan.fresh:
                if group not in table:
                    table.add(group, since)
            for group in [one for one in table.groups if is_range(one)]:
                key, state = keys.replicated_range(group), table.state(group)
                if group in self.found.replicas or group in self.found.replaced:
                    replica = self.found.replicas.get(group)
                    last_term = replica.last_term if replica is not None else 0
                    term = max(state.term, last_term, self._metadata.leader_epoch(group))
                    table.recover(group, since, self._recovered_state(term))
                elif group in plan.fresh:
                    record = RangeRecord.of(plan.puts.get(key, self._metadata.records[key]))
                    table.recover(group, since, HardState(record.base_term, None))
                elif group not in self.found.ranges:
                    table.remove(group)
                elif table.has_left(group):
                    table.leave(group, since)
                else:
                    table.recover(group, since, state)
            term = max(table.state(METADATA_GROUP).term, self.found.last_term)
            table.recover(METADATA_GROUP, 0, self._recovered_state(term))
            table.flush()
            self._terms = {group: table.state(group).term for group in table.groups}

    def _open(self, group: int, record: RangeRecord) -> RangeReplica:
        replica, _ = open_replica(
            self._disk,
            NullScheduler(),
            directory=directory(group),
            topic_id=record.id,
            first=record.log_span[0],
            last=record.log_span[1],
            hooks=RangeHooks(_no_segment),
        )
        return replica

    def _make_sole_voter(self, group: int, record: RangeRecord) -> None:
        with closing(self._open(group, record)) as replica:
            if replica.chain.members_known()[-1][1] != self._alone:
                term, index = self._terms[group], replica.last_index + 1
                replica.write(None, [StoredEntry(term, index, MEMBERSHIP, self._alone)])

    def _append_outcomes(self, group: int, entries: list[Outcomes]) -> None:
        folder = directory(group)
        if any(entry.revoked for entry in entries):
            # A sidecar would still list these batches as committed. The node writes new ones.
            for name in self._disk.list(folder):
                if name.endswith(SIDECAR_SUFFIX):
                    self._disk.remove(f"{folder}/{name}")
            self._disk.flush_dir(folder)
        with closing(self._open(group, self.found.ranges[group])) as replica:
            term, first = self._terms[group], replica.last_index + 1
            payloads = enumerate(map(encode_transaction_entry, entries), first)
            replica.write(None, [StoredEntry(term, index, NORMAL, payload) for index, payload in payloads])

    @property
    def _alone(self) -> bytes:
        return membership.encode(Membership(frozenset({self._node})))

    def _write_metadata(self, plan: Plan) -> None:
        with closing(MetadataLog(self._node, self._disk, NullScheduler())) as log:
            term, index = self._terms[METADATA_GROUP], log.last_index
            entries: list[Entry] = []
            for offset, batch in enumerate(self._batches(plan), log.replica.partition(0).end_offset):
                payload = encode_record(Record(None, batch, timestamp=self._now_ms), offset, term)
                index += 1
                entries.append(Entry(term, index, Kind.NORMAL, payload))
            entries.append(Entry(term, index + 1, Kind.MEMBERSHIP, self._alone))
            log.write(None, entries)

    # fault point: unsafe-recovery.metadata-changes
    def _batches(self, plan: Plan) -> list[bytes]:
        """Encode the plan in the batch format of `txn.store`. The membership entry follows, and marks completion."""
        known = self._metadata.records.get(keys.RECOVERIES, [])
        puts = list(plan.puts.items())
        puts.append((keys.RECOVERIES, [*known, self._number]))
        batches: list[bytes] = []
        for start in range(0, len(puts), OPS_IN_BATCH):
            flat = [one for put in puts[start : start + OPS_IN_BATCH] for one in put]
            batches.append(msgpack.packb([RESERVED, flat, []]))
        return batches


_UNKNOWN: Final = Replica(0, 0, 0, Membership(frozenset({0})), {}, False, {})
"""A placeholder for a replica whose snapshot installation is unfinished."""


def name_of(record: RangeRecord) -> str:
    return range_name(record.topic, record.first, record.last)


def _damaged(record: RangeRecord, error: Exception) -> CannotRecover:
    return CannotRecover(
        f"{record.topic} {record.first}-{record.last} is damaged: {error}. Move its directory away to treat it as lost"
    )


def _names(nodes: set[int]) -> str:
    return ", ".join(str(node) for node in sorted(nodes)) or "none"


def _no_segment() -> int:
    raise AssertionError("an offline replica does not roll")
