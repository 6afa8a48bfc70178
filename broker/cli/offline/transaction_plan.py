"""Plans the outcomes with which an unsafe recovery keeps transactions atomic. No I/O.

The logs of the ranges and of the coordinators may end at different moments. A transaction that one of them shows as
committed stays so only if its record lists the participants and each of them has all its writes. Otherwise it is
aborted everywhere, even where it was resolved. All other transactions are left to their coordinators, which find the
new loss term. See docs/raft.md, "Unsafe recovery".
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from broker.cli.offline.shard_records import ShardRecords
from broker.cli.offline.stopped_node import Replica
from broker.cli.offline.transaction_traces import Tail, Trace
from broker.metadata.records import RangeRecord
from storage.segment.payloads import Outcomes, TxnKey
from txn import keys
from txn.records import State
from txn.transaction import Transaction


class Coordinators:
    """What this node's logs of the coordinator shards hold. `shards` lacks those that have no log here."""

    def __init__(self, shards: Mapping[int, ShardRecords]) -> None:
        self._shards = shards
        self._records = {path: value for shard in shards.values() for path, value in shard.store.items()}
        self.offsets = {at: moved for shard in shards.values() for at, moved in shard.offsets.items()}
        self.headers = {
            key: one for shard in shards.values() for key, one in (shard.deleted | shard.live).items()
        }

    def is_live(self, key: TxnKey) -> bool:
        return key in self.headers and key in self._shards[keys.shard_of_seq(key[2])].live

    def is_newer(self, key: TxnKey) -> bool:
        """Return whether the transaction began after the end of its coordinator's log."""
        shard = self._shards.get(keys.shard_of_seq(key[2]))
        return shard is not None and key[2] > shard.last_seq

    def may_have_committed(self, key: TxnKey) -> bool:
        """Return whether the record lists all participants, and the coordinator cannot still choose to abort."""
        header = self.headers.get(key)
        if header is None or header.state in (State.OPEN, State.ABORTED):
            return False
        if header.state is State.COMMITTED or not header.membership or not self.is_live(key):
            return True
        sink, batch, _ = header.membership
        group = self._records.get(keys.txn_group(sink, batch))
        return group is not None and group["state"] == State.COMMITTED


@dataclass(slots=True)
class TransactionPlan:
    """The result of `TransactionPlanner.make`."""

    entries: dict[int, list[Outcomes]] = field(default_factory=dict)
    """By Raft group, what to append to the range's log."""
    halves: list[TxnKey] = field(default_factory=list)
    """Committed transactions that are aborted because some of their writes are, or may be, lost."""
    doubtful: list[TxnKey] = field(default_factory=list)
    """Transactions that may end up partly visible."""
    skipping_groups: list[str] = field(default_factory=list)
    """Consumer groups that keep the offsets of a transaction whose output is, or may be, lost or aborted."""


class TransactionPlanner:
    """Builds a `TransactionPlan`. `replicas` and `tails` describe this node's logs, by Raft group."""

    def __init__(
        self,
        coordinators: Coordinators,
        ranges: Mapping[int, RangeRecord],
        replicas: Mapping[int, Replica],
        tails: Mapping[int, Tail],
    ) -> None:
        self._coordinators = coordinators
        self._ranges = ranges
        self._replicas = replicas
        self._tails = tails
        self._plan = TransactionPlan()
        self._doubtful: set[TxnKey] = set()
        self._holders: dict[TxnKey, list[int]] = {}
        """The local ranges in which a transaction is unresolved or has left a trace."""
        for group, replica in replicas.items():
            for key in {*replica.unresolved, *(tails[group].traces if group in tails else ())}:
                self._holders.setdefault(key, []).append(group)

    def make(self) -> TransactionPlan:
        headers = self._coordinators.headers
        units: dict[Any, list[TxnKey]] = {}
        for key in sorted({*headers, *self._holders}):
            header = headers.get(key)
            if self._is_committed(key):
                # The members of a multi-producer transaction share their fate.
                units.setdefault(
                    tuple(header.membership[:2]) if header and header.membership else key, []
                ).append(key)
            elif self._is_undecidable(key):
                self._doubtful.add(key)
        aborted: set[TxnKey] = set()
        for members in units.values():
            states = {self._is_complete(key) for key in members}
            for key in members:
                self._decide(key, commit=False not in states)
            if False in states:
                aborted.update(members)
            elif None in states:
                self._doubtful.update(members)
        self._plan.doubtful = sorted(self._doubtful)
        self._plan.skipping_groups = self._skipping_groups(aborted | self._doubtful)
        return self._plan

    def _skipping_groups(self, incomplete: set[TxnKey]) -> list[str]:
        coordinators = self._coordinators
        groups = set()
        for (key, group_id), is_moved in coordinators.offsets.items():
            # The group's shard may be the only log that shows the commit.
            is_recent = key in coordinators.headers or coordinators.is_newer(key)
            if key in incomplete or (is_moved and is_recent and not self._is_complete(key)):
                groups.add(group_id)
        return sorted(groups)

    def _trace(self, group: int, key: TxnKey) -> Trace:
        tail = self._tails.get(group)
        return (tail.traces.get(key) if tail is not None else None) or Trace()

    # fault point: unsafe-recovery.is-committed
    def _is_committed(self, key: TxnKey) -> bool:
        header = self._coordinators.headers.get(key)
        if header is not None and header.state is State.COMMITTED:
            return True
        return any(self._trace(group, key).is_committed for group in self._holders.get(key, ()))

    def _is_undecidable(self, key: TxnKey) -> bool:
        """Return whether a transaction that no log shows as committed may nevertheless become partly visible."""
        coordinators = self._coordinators
        header = coordinators.headers.get(key)
        if header is None:
            # Its record may be older than the coordinator's log, and its commit older than the other ranges' tails.
            is_unresolved = any(key in self._replicas[group].unresolved for group in self._holders[key])
            return is_unresolved and not coordinators.is_newer(key)
        if not coordinators.is_live(key) or header.state is State.ABORTED:
            return False
        # A loss term aborts neither a durable transaction nor a member that has voted.
        if header.state is State.OPEN:
            return header.durable
        is_exempt = header.durable or header.membership
        return bool(is_exempt) and not all(self._has_writes(key, *joined) for joined in _joined(header))

    # fault point: unsafe-recovery.is-complete
    def _is_complete(self, key: TxnKey) -> bool | None:
        """Return whether this node has all writes of a committed transaction, or None if that is unknown."""
        if not self._coordinators.may_have_committed(key):
            return False
        states = {self._has_writes(key, *joined) for joined in _joined(self._coordinators.headers[key])}
        return False if False in states else None if None in states else True

    def _has_writes(self, key: TxnKey, group: int, topic_id: bytes, first: int, last: int) -> bool | None:
        """Return whether this node has all that the transaction wrote to a range, or None if that is unknown."""
        current = [
            number
            for number, record in self._ranges.items()
            if record.topic_id == topic_id
            and record.first <= last
            and record.last >= first
            and not record.retired
        ]
        if not current:
            return True  # The topic was deleted, and these writes with it.
        # Group ids rise, so a range with a higher one is a successor, which began with its ancestors' whole logs.
        if all(
            number > group and self._ranges[number].parents and number in self._replicas for number in current
        ):
            return True
        replica, tail, trace = self._replicas.get(group), self._tails.get(group), self._trace(group, key)
        if replica is None:
            return False
        if tail is None:
            return None
        if trace.is_committed or replica.has_ended:
            return True
        if key in replica.unresolved:
            return replica.unresolved[key]
        if trace.has_aborted_batches:
            return False  # An interrupted recovery has begun to abort it.
        last_seq = tail.last_seqs.get(key[0])
        if trace.visible or (last_seq is not None and last_seq >= key[2]):
            return True
        return False if tail.is_whole or last_seq is not None else None

    def _decide(self, key: TxnKey, *, commit: bool) -> None:
        has_effect = False
        for group in self._holders.get(key, ()):
            replica, record = self._replicas[group], self._ranges[group]
            if record.becomes and all(child in self._replicas for child, _, _ in record.becomes):
                continue  # Its successors serve the partitions.
            unresolved = [key] if key in replica.unresolved else []
            trace = self._trace(group, key)
            if commit and unresolved:
                entry = Outcomes(unresolved, [])
            elif not commit and (unresolved or trace.visible):
                entry = Outcomes([], unresolved, trace.visible)
            else:
                continue
            has_effect = True
            if replica.has_ended:
                self._doubtful.add(key)  # The successors do not exist yet, and will not see a later entry.
            else:
                self._plan.entries.setdefault(group, []).append(entry)
        if not commit and has_effect:
            self._plan.halves.append(key)
            header = self._coordinators.headers.get(key)
            # The sink may still commit a member whose record is undecided.
            if header is not None and header.membership and not self._coordinators.may_have_committed(key):
                self._doubtful.add(key)


def _joined(header: Transaction) -> Collection[tuple[int, bytes, int, int]]:
    """Return (Raft group, topic id, first partition, last partition) of the ranges among the participants."""
    return [
        (group, topic_id, first, last)
        for group, topic_id, first, last, _ in header.joined.values()
        if group > 0
    ]
