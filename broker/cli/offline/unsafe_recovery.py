"""After the loss of a majority: one node goes on alone with what it has. Nothing else gives up what was acknowledged.

The folder of a node that is stopped gets, at the end of the metadata's log and of every range's that it has a replica
of, an entry that makes it the only member, in a term above all that it knows. When it starts it leads, and what its
logs hold, committed before or not, becomes committed. What becomes of the metadata is
`broker.cli.offline.recovery_plan`'s.

    RECOVERING       durable first: from here on no start takes the folder before this has ended (`cut_off`)
    cut off          whom the node does not listen to any more
    promises         above all terms, of all groups: never below a term of a log
    ranges           one after the other: mended as by a start, the entry at the end, flushed
    metadata         the changes and then the entry, flushed
    RECOVERED        and RECOVERING goes

Cut short anywhere, it is run again: what has been done is found and left as it is, or done once more.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import msgpack

from broker.app import fenced_nodes
from broker.cli.offline.recovery_plan import TERMS_BETWEEN, Here, Plan, Planner, positions_of
from broker.cli.offline.stopped_node import (
    Metadata,
    Position,
    Replica,
    Still,
    Unreadable,
    has_files,
    is_range,
    look_at,
    node_of,
    open_places,
)
from broker.controller.bootstrap import ClusterBootstrap
from broker.metadata.node_marker import HARD_STATES, METADATA_DIRECTORY, REMOVED
from broker.metadata.records import RangeRecord, directory
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.raft.raft_log import FileLog
from raftish.core import membership
from raftish.core.entries import Entry, HardState, Kind
from raftish.core.membership import Membership
from storage.io.disk import Disk
from storage.log.replicated.install_snapshot import is_taking_over
from storage.recovery.replica_recovery import open_replica
from storage.segment.format import CorruptLog
from storage.segment.layout import RangeHooks, RollEvent
from storage.segment.numbering import MEMBERSHIP
from storage.segment.numbering import Entry as StoredEntry
from txn import keys

FOUNDING: Final = "raft/founding"
OPS_IN_BATCH: Final = 1000


class CannotRecover(Exception):
    """The folder is not one with which a node can go on; says why."""


@dataclass(slots=True)
class Found:
    """What a stopped node's folder has."""

    node: int
    members: Membership
    """Of the metadata's group, so far as the node knows."""
    last_term: int
    last_index: int
    """Of the metadata's last entry."""
    promised_term: int
    """Of the metadata's group."""
    ranges: dict[int, RangeRecord]
    replicas: dict[int, Replica] = field(default_factory=dict)
    """By group."""
    promised: dict[int, int] = field(default_factory=dict)
    """The highest term that it has promised in, by group."""
    replaced: list[int] = field(default_factory=list)
    """Groups whose log is being replaced by one that was fetched: a start goes on with that, and so does recovery."""
    unnamed: list[int] = field(default_factory=list)
    """Groups that have a place here and no record: they go."""
    coming: set[int] = field(default_factory=set)
    highest_term: int = 0
    highest_group: int = 0

    @property
    def is_alone(self) -> bool:
        return self.members == Membership(frozenset({self.node}))


class Recovery:
    """Looks at a folder that nobody serves, without changing it; `carry_out` changes it. `plan` is what would be done.

    Raises:
        CannotRecover, OSError, Fatal, CorruptRaftLog, txn.store.MetaStoreError.
    """

    def __init__(self, disk: Disk, now_ms: int, number: int, *, replace_lost: bool = False) -> None:
        """`number`: made by chance, of at most 63 bits. Nobody but the recovered cluster knows it."""
        self._disk = disk
        self._now_ms = now_ms
        self._number = number
        self._replace_lost = replace_lost
        self.is_cut_short = disk.exists(fenced_nodes.RECOVERING)
        try:
            self._node = node_of(disk)
            if disk.exists(REMOVED):
                raise CannotRecover(
                    f"node {self._node} was removed from its cluster: the others went on without it"
                )
            self.found, self._metadata = self._look()
        except (Unreadable, ValueError) as error:
            raise CannotRecover(str(error)) from error
        found = self.found
        if self._node not in found.members.voters:
            raise CannotRecover(
                f"node {self._node} was no voter in the metadata's group: it may lack what was acknowledged long ago"
            )
        is_waited_for = replace_lost and any(one.lost and not one.retired for one in found.ranges.values())
        if found.is_alone and not self.is_cut_short and not is_waited_for:
            raise CannotRecover(f"node {self._node} is the only member already")
        self._base_term = found.highest_term + 2 * TERMS_BETWEEN
        self.plan = self._planned()
        self._terms: dict[int, int] = {}
        """The promises that `carry_out` has made."""

    # Looking.

    def _look(self) -> tuple[Found, Metadata]:
        places = open_places(self._disk)
        try:
            if METADATA_GROUP not in places:
                raise Unreadable("the node has never taken part in a group")
            metadata = Metadata(self._disk)
            found = Found(
                self._node,
                metadata.members or Membership(frozenset(self._founders())),
                metadata.last_term,
                metadata.last_index,
                places.state(METADATA_GROUP).term,
                metadata.ranges,
            )
            self._look_at_ranges(found, metadata, places)
        finally:
            places.close()
        return found, metadata

    def _founders(self) -> tuple[int, ...]:
        if not self._disk.exists(FOUNDING):
            raise Unreadable("it is not known who the members were")
        file = self._disk.open_readonly(FOUNDING)
        try:
            return ClusterBootstrap.unpacked(self._node, file.pread(file.size(), 0)).founders
        finally:
            file.close()

    def _look_at_ranges(self, found: Found, metadata: Metadata, places: HardStateTable) -> None:
        asked = positions_of(metadata.records, metadata.settled)
        for group, record in found.ranges.items():
            if self._is_here(places, group, record):
                found.promised[group] = places.state(group).term
                if is_taking_over(self._disk, directory(group)):
                    found.replaced.append(group)
                else:
                    found.replicas[group] = self._look_at(group, record, asked.get(group, ()))
            elif group not in places or places.is_coming(group) or self._is_new(places, group, record):
                found.coming.add(group)
        known = [group for group in places.groups if is_range(group)]
        found.unnamed = [group for group in known if group not in found.ranges]
        terms = [places.state(group).term for group in (*known, METADATA_GROUP)]
        logs = [replica.last_term for replica in found.replicas.values()]
        found.highest_term = max(
            [found.last_term, *terms, *logs, *(one.base_term for one in found.ranges.values())]
        )
        found.highest_group = max([*known, *found.ranges, 0])

    def _look_at(self, group: int, record: RangeRecord, asked: tuple[Position, ...]) -> Replica:
        try:
            return look_at(self._disk, group, record, asked)
        except CorruptLog as error:
            raise CannotRecover(
                f"{record.topic} {record.first}-{record.last} is damaged: {error}. With its folder moved away it "
                "counts as lost"
            ) from error

    def _is_here(self, places: HardStateTable, group: int, record: RangeRecord) -> bool:
        if group not in places or places.has_left(group) or places.is_coming(group):
            return False
        # What was being made may be half of a file. A child's folder is whole or of no use.
        is_made = bool(record.parents) or not self._is_new(places, group, record)
        return is_made and has_files(self._disk, group, record)

    def _is_new(self, places: HardStateTable, group: int, record: RangeRecord) -> bool:
        """Whether it has promised nothing here, and did not leave."""
        if places.has_left(group):
            return False
        state = places.state(group)
        # A recovery that is under way, or was cut short, may have given it a term that is not on record yet.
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
        metadata = self._metadata
        planner = Planner(
            metadata.records, metadata.settled, here, self._now_ms, replace_lost=self._replace_lost
        )
        return planner.make(found.members.voters | found.members.learners)

    # Doing.

    def carry_out(self, when: str) -> str:
        """What was done, as it is written into the folder. Blocks until all is durable. Raises as the class does."""
        disk = self._disk
        before = self.found
        fenced_nodes.begin(disk)
        fenced_nodes.record_fenced_nodes(disk, self.plan.out, self._number)
        self._promise(self.plan)
        for group in (*before.replicas, *before.replaced):
            self._make_alone(group, before.ranges[group])
        # As they are now, mended: what was torn is cut, and what was fetched has taken its place.
        self.found, self._metadata = self._look()
        self.plan = plan = self._planned()
        self._write_metadata(plan)
        lost = ", ".join(sorted(self.lost_names())) or "none"
        line = (
            f"{when}: node {before.node} goes on alone, without {_names(plan.out)}, from entry {before.last_index} of "
            f"term {before.last_term} of the metadata and with {len(plan.alone)} ranges; lost ranges: {lost}; what "
            "others had acknowledged without it is lost"
        )
        fenced_nodes.end(disk, line)
        return line

    def lost_names(self) -> list[str]:
        """The ranges that are lost, by topic and partitions."""
        return [name_of(self.found.ranges[group]) for group in self.plan.lost]

    def _recovered_state(self, last_term: int) -> HardState:
        """A term beyond all that the other nodes may have used. It is a loss term: they may have had more entries."""
        term = last_term + TERMS_BETWEEN
        return HardState(term, self._node, loss_term=term)

    def _promise(self, plan: Plan) -> None:
        """Above all terms, and as of the batch that follows: no record of before counts."""
        places = HardStateTable(self._disk, Still(), HARD_STATES)
        try:
            since = self.found.last_index + 1
            for group in plan.fresh:
                if group not in places:
                    places.add(group, since)
            for group in [one for one in places.groups if is_range(one)]:
                key, state = keys.replicated_range(group), places.state(group)
                if group in self.found.replicas or group in self.found.replaced:
                    replica = self.found.replicas.get(group)
                    term = max(state.term, replica.last_term if replica is not None else 0)
                    places.recover(group, since, self._recovered_state(term))
                elif group in plan.fresh:
                    record = RangeRecord.of(plan.puts.get(key, self._metadata.records[key]))
                    places.recover(group, since, HardState(record.base_term, None))
                elif group not in self.found.ranges:
                    places.remove(group)
                elif places.has_left(group):
                    places.leave(group, since)
                else:
                    places.recover(group, since, state)
            term = max(places.state(METADATA_GROUP).term, self.found.last_term)
            places.recover(METADATA_GROUP, 0, self._recovered_state(term))
            places.flush()
            self._terms = {group: places.state(group).term for group in places.groups}
        finally:
            places.close()

    def _make_alone(self, group: int, record: RangeRecord) -> None:
        replica, _ = open_replica(
            self._disk,
            Still(),
            directory=directory(group),
            topic_id=record.id,
            first=record.first,
            last=record.last,
            hooks=RangeHooks(_no_segment, _no_layout),
        )
        try:
            if replica.members_known()[-1][1] != self._alone:
                term, index = self._terms[group], replica.last_index + 1
                replica.write(None, [StoredEntry(term, index, MEMBERSHIP, self._alone)])
        finally:
            replica.close()

    @property
    def _alone(self) -> bytes:
        return membership.encode(Membership(frozenset({self._node})))

    def _write_metadata(self, plan: Plan) -> None:
        log = FileLog(self._disk, Still(), f"{METADATA_DIRECTORY}/log")
        try:
            if not self._metadata.log_goes_on:
                log.restart_at(self._metadata.snapshot_lsn, self._metadata.snapshot_term)
            term, index = self._terms[METADATA_GROUP], log.last_index
            entries: list[Entry] = []
            for payload in self._batches(plan):
                index += 1
                entries.append(Entry(term, index, Kind.NORMAL, payload))
            entries.append(Entry(term, index + 1, Kind.MEMBERSHIP, self._alone))
            log.write(None, entries)
            log.flush()
        finally:
            log.close()

    def _batches(self, plan: Plan) -> list[bytes]:
        """As `txn.store` packs them. The membership comes behind the last one: without all, it is run again."""
        known = self._metadata.records.get(keys.RECOVERIES, [])
        puts, deletes = list(plan.puts.items()), sorted(plan.deletes)
        puts.append((keys.RECOVERIES, [*known, self._number]))
        batches: list[bytes] = []
        for start in range(0, len(puts), OPS_IN_BATCH):
            flat = [one for put in puts[start : start + OPS_IN_BATCH] for one in put]
            batches.append(msgpack.packb([self._metadata.next_sequence, flat, []]))
        for start in range(0, len(deletes), OPS_IN_BATCH):
            part = deletes[start : start + OPS_IN_BATCH]
            batches.append(msgpack.packb([self._metadata.next_sequence, [], part]))
        return batches


_UNKNOWN: Final = Replica(0, 0, 0, 0, Membership(frozenset({0})), {}, frozenset(), False)
"""Of a replica that is being replaced, before it is."""


def name_of(record: RangeRecord) -> str:
    span = f"{record.first}" if record.first == record.last else f"{record.first}-{record.last}"
    return f"{record.topic} {span}"


def _names(nodes: set[int]) -> str:
    return ", ".join(str(node) for node in sorted(nodes)) or "none"


def _no_segment() -> int:
    raise AssertionError("nothing is rolled while nobody leads")


def _no_layout(event: RollEvent, done: Callable[[OSError | None], None]) -> None:
    raise AssertionError("a replica rolls by entries")
