"""Faults planted in splits and merges on a cluster. Each function returns a context manager that plants one."""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import PropertyMock, patch

from broker.metadata import succession
from broker.metadata.records import directory
from storage.log.replicated import ancestry
from storage.log.replicated.ancestry import Parent
from storage.log.replicated.range_chain import RangeChain
from storage.log.replicated.replica import RangeReplica
from storage.segment.segment_file import Segment
from tests.support.fault_points import fault_point
from txn import keys


@contextmanager
def parent_accepts_writes_after_its_end():
    """A parent range accepts writes after its final entry (violates S1)."""
    append = RangeReplica.append

    def mutant(self, *arguments, **more):
        with patch.object(self.chain, "retired_at", 0):
            return append(self, *arguments, **more)

    with (
        patch.object(RangeReplica, "append", mutant),
        patch.object(RangeReplica, "is_retiring", PropertyMock(return_value=False)),
    ):
        yield


def begins_from_parents_that_have_not_ended():
    """A node creates a child replica from parents that it has not received completely."""

    def mutant(self):
        ends = {log.partition: log.high_watermark for log in self.partitions if log.high_watermark}
        sealed = [one for one in self.segments if one.state == "SEALED"]
        return (
            Parent((self.identity.first, self.identity.last), sealed, self.ancestry, ends, self.names)
            if sealed
            else None
        )

    return patch.object(RangeChain, "as_parent", mutant)


def succeeds_parents_that_have_not_ended():
    """The controller records the children as soon as the change is requested, before the parents have ended."""
    return patch.object(succession, "has_ended", lambda record, led: led is not None)


def commit_skips_a_successor():
    """Of the successors of a range that a transaction joined, only the first is prepared and resolved."""
    locate = fault_point("exchange.locate").function

    def mutant(self, joined):
        found = locate(self, joined)
        return found and found[:1]

    return patch.object(*fault_point("exchange.locate"), mutant)


def forgets_parents_before_all_have_the_children():
    return patch.object(succession, "is_over", lambda record, ranges, leader_statuses: record.retired)


def forgets_outcomes_of_inherited_segments():
    """A replica does not load the aborted offsets from the footers of its ancestors (violates T8)."""
    load = fault_point("recovery.load-aborted").function

    def mutant(self):
        with patch.object(self, "before", ()):
            load(self)

    return patch.object(*fault_point("recovery.load-aborted"), mutant)


def inherits_no_unresolved_transactions():
    """A child starts without the unresolved transactions of its parents, so their batches are visible."""
    load = Segment.load_unresolved
    return patch.object(Segment, "load_unresolved", lambda self: b"" if _is_inherited(self) else load(self))


def _is_inherited(segment):
    return directory(segment.segment_id // keys.SEGMENTS_PER_RANGE) not in segment.path


def begins_in_the_first_term():
    """A child starts in term 1, so the leader epochs of its partitions decrease."""
    succeeded = succession.succeeded

    def mutant(parents, leader_statuses, now_ms):
        retired, children = succeeded(parents, leader_statuses, now_ms)
        return retired, {group: succession.replace(one, base_term=1) for group, one in children.items()}

    return patch.object(succession, "succeeded", mutant)


def lists_ancestors_out_of_order():
    """A child lists its inherited segments in the wrong order (violates S2)."""
    of_child = ancestry.of_child

    def mutant(parents, first, last):
        before = of_child(parents, first, last)
        return before._replace(ancestry=before.ancestry.with_segments(reversed(before.ancestry.segments)))

    return patch.object(ancestry, "of_child", mutant)


MUTANTS = {
    parent_accepts_writes_after_its_end: (0, 30),
    begins_from_parents_that_have_not_ended: (1, 30),
    commit_skips_a_successor: (0, 40),
    forgets_outcomes_of_inherited_segments: (0, 40),
    inherits_no_unresolved_transactions: (1, 40),
    lists_ancestors_out_of_order: (0, 30),
}
"""For each fault: the first seed to try, and the number of seeds within which it must be detected."""
