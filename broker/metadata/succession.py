"""The state machine of a split or merge in the range records. No I/O.

    at rest  -- requested -->  retiring  -- succeeded -->  retired  -- is_over -->  deleted

A split has one parent and several children; a merge has several parents and one child. All have the same members, so
each node builds its replica of a child from its own replicas of the parents. See docs/internals/peer-protocol.md,
"Split, merge and seal".
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

from broker.metadata.records import RangeRecord, overlapping
from broker.peers.ranges import LeaderStatus
from storage.log.transactions import within
from storage.segment.payloads import LossTerms

Span = tuple[int, int]
"""(first, last) partition."""

EPOCHS_BETWEEN: Final = 100
"""A child's first term is this far above the last terms of its parents. The parents' groups may still hold
elections, and clients ignore metadata whose leader epoch is lower than one they have seen."""


def is_at_rest(record: RangeRecord) -> bool:
    """Return whether the range may be split or merged now."""
    return not record.becomes and not record.target and not record.lost


def cut(first: int, last: int, at: Iterable[int]) -> list[Span]:
    """Divide partitions `first` to `last` into spans, starting a new one at each index in `at`."""
    starts = sorted({first, *(partition for partition in at if first < partition <= last)})
    return [(begin, end - 1) for begin, end in pairwise([*starts, last + 1])]


def same_members(records: Collection[RangeRecord]) -> bool:
    return len({frozenset(one.replicas) for one in records}) == 1


def requested(record: RangeRecord, children: Sequence[tuple[int, int, int]]) -> RangeRecord:
    """Return the record with its planned children. The leader ends the log when it sees this record."""
    assert is_at_rest(record)
    return replace(record, becomes=tuple(children), desired=record.reassignments)


def has_ended(record: RangeRecord, led: LeaderStatus | None) -> bool:
    """Return whether the leader reports that the log has ended and that the members match the record."""
    return (
        led is not None
        and led.is_retired
        and not led.learners
        and not record.target
        and set(led.voters) == set(record.replicas)
    )


def loss_terms(record: RangeRecord, own: int) -> LossTerms:
    """Return the loss terms of a range's partitions, given that of its Raft group.

    A loss in the group itself is later than all terms of the ancestors, because `base_term` is above those.
    """
    return record.loss_terms if record.loss_terms and not own else ((record.first, record.last, own),)


def _inherited(parents: Iterable[tuple[RangeRecord, LeaderStatus]], first: int, last: int) -> LossTerms:
    """Return a child's `RangeRecord.loss_terms`.

    They are kept per partition, because the terms of two parents are unrelated. One parent's loss term may be above
    the term in which a transaction joined the other.
    """
    found: list[tuple[int, int, int]] = []
    for record, status in parents:
        for begin, end, term in within(loss_terms(record, status.loss_term), first, last):
            found.append((found.pop()[0] if found and found[-1][2] == term else begin, end, term))
    return tuple(found) if any(term for _, _, term in found) else ()


def succeeded(
    parents: Mapping[int, RangeRecord], leader_statuses: Mapping[int, LeaderStatus], now_ms: int
) -> tuple[dict[int, RangeRecord], dict[int, RangeRecord]]:
    """Return the retired records of the parents and the new records of their children. All parents must have ended."""
    ordered = sorted(parents, key=lambda group: parents[group].first)
    retired = {group: replace(parents[group], retired=True) for group in ordered}
    base_term = max(leader_statuses[group].term for group in ordered) + EPOCHS_BETWEEN
    children: dict[int, RangeRecord] = {}
    for child, first, last in parents[ordered[0]].becomes:
        mine = list(overlapping(retired, first, last))
        leader = leader_statuses[mine[0]].leader
        like = parents[mine[0]]
        if like.holds_shards:
            # Shard ranges are split to spread them, so the children start on different nodes.
            leader = like.replicas[(like.replicas.index(leader) + len(children)) % len(like.replicas)]
        rest = tuple(node for node in like.replicas if node != leader)
        assigned = all(parents[group].assigned for group in mine)
        children[child] = RangeRecord(
            like.topic,
            like.topic_id,
            first,
            last,
            like.replicas if assigned else (leader, *rest),
            now_ms,
            parents=tuple(mine),
            wanted=max(parents[group].factor for group in mine),
            base_term=base_term,
            loss_terms=_inherited([(parents[group], leader_statuses[group]) for group in mine], first, last),
            assigned=assigned,
            desired=tuple(
                replace(one, first=max(one.first, first), last=min(one.last, last))
                for group in mine
                for one in parents[group].reassignments
                if one.first <= last and first <= one.last
            ),
        )
    return retired, children


def is_over(
    record: RangeRecord, ranges: Mapping[int, RangeRecord], leader_statuses: Mapping[int, LeaderStatus | None]
) -> bool:
    """Return whether a retired range can be deleted: all members of each of its remaining children have their
    replicas."""
    for child, _, _ in record.becomes:
        known = ranges.get(child)
        led = leader_statuses.get(child)
        if known is None:
            continue
        if led is None or not led.all_have_replica or not set(known.replicas) <= set(led.voters):
            return False
    return record.retired
