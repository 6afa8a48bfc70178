"""Deletes obsolete `/aborted/` and `/resolved/` records on the controller. See docs/design.md, "Resolution".

A record is obsolete when it lies below the log starts or its range no longer exists.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial

from broker.metadata.records import first_segment
from storage.io.clock import Scheduler
from txn import keys
from txn.coordinator.outcomes import delete_in_batches, forget_left_over
from txn.store import MetaStore


def forget_below(
    store: MetaStore, scheduler: Scheduler, groups: Collection[int], starts: Mapping[int, int]
) -> None:
    """Delete these ranges' records below the log starts. The caller must have recorded `starts` already."""
    for group in groups:
        delete_in_batches(store, scheduler, partial(_below, store, group, starts))


def _below(store: MetaStore, group: int, starts: Mapping[int, int]) -> Iterator[str]:
    for key in _of_group(store, keys.ABORTED, group):
        _, partition, _ = keys.parse_aborted(key)
        record = store.get(key)
        if record is not None and record.value[0] < starts.get(partition, 0):
            yield key
    for key in _of_group(store, keys.RESOLVED, group):
        record = store.get(key)
        if record is not None and all(limit <= starts.get(index, 0) for index, limit in record.value.items()):
            yield key


def forget_ranges(store: MetaStore, scheduler: Scheduler, groups: Collection[int]) -> None:
    """Delete all records of these Raft groups, whose segments no range uses any more."""

    def all_of_them() -> Iterator[str]:
        for group in groups:
            yield from _of_group(store, keys.ABORTED, group)
            yield from _of_group(store, keys.RESOLVED, group)

    delete_in_batches(store, scheduler, all_of_them)


def _of_group(store: MetaStore, prefix: str, group: int) -> Iterator[str]:
    """Yield the group's keys under `/aborted/` or `/resolved/`. Both kinds begin with a segment id."""
    end = first_segment(group + 1)
    before = f"{prefix}{first_segment(group) - 1:020d}{keys.LAST}"
    for key, _ in store.scan(prefix, before):
        if int(key.split("/")[2]) >= end:
            return
        yield key


class _Segments:
    """The segment ids that belong to the given Raft groups."""

    def __init__(self, groups: Collection[int]) -> None:
        self._groups = groups

    def __contains__(self, segment: object) -> bool:
        return isinstance(segment, int) and keys.range_of(segment) in self._groups


def forget_gone(store: MetaStore, scheduler: Scheduler, groups: Collection[int]) -> None:
    """Delete the records of all Raft groups except `groups`. Deleted topics leave such records behind."""
    forget_left_over(store, scheduler, _Segments(groups))
