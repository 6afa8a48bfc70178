"""Planted faults of share groups, for the simulator and the model checker. Each returns a context manager."""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import patch

from broker.queues.shard_queues import ShardQueues
from broker.queues.share_partition import SharePartition, State, Status
from tests.support.fault_points import fault_point


def finds_no_conflicts():
    """A transaction may acknowledge a record that another one has acknowledged (violates Q1)."""
    return patch.object(SharePartition, "conflict", lambda *_: None)


def votes_yes_after_a_conflict():
    """A transaction can commit if its producer ignores a conflict (violates Q1)."""
    return patch.object(ShardQueues, "is_vetoed", lambda *_: False)


@contextmanager
def delivers_pending_records():
    """A record that is pending in a transaction is delivered again (violates Q2)."""
    acquire = SharePartition.acquire

    def acquire_pending(records, *arguments, **options):
        pending = [run for run in records.runs() if run[2].transaction]
        acquire(records, *arguments, **options)
        for first, end, before in pending:
            for start, stop, status in records.runs((first, end)):
                records._set(start, stop, status._replace(transaction=before.transaction))

    with (
        patch.object(Status, "is_available", property(lambda one: one.state is State.OPEN and not one.lock)),
        patch.object(SharePartition, "acquire", acquire_pending),
    ):
        yield


def commit_releases_records():
    """A commit makes its pending records available again (violates Q3)."""
    commit = SharePartition.commit

    def release(records, transaction):
        for first, end, status in records.runs():
            if status.transaction == transaction and not status.is_archiving:
                records._set(first, end, status._replace(transaction=None))
        commit(records, transaction)

    return patch.object(SharePartition, "commit", release)


def abort_acknowledges_records():
    """An abort acknowledges its pending records (violates Q4)."""
    return patch.object(SharePartition, "abort", lambda records, transaction, _: records.commit(transaction))


def forgets_its_vetoes():
    """A Prepare that follows the abort of a vetoed transaction gets a yes."""
    return patch.object(*fault_point("pending-offsets.last-veto"), lambda *_: 0)
