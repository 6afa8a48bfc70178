"""The ranges of a scenario, and how they change."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import NamedTuple
from uuid import UUID

from broker.metadata.records import RangeRecord
from tests.simulation.model.fingerprint import Constant

Spans = dict[int, str]
"""By Raft group: a topic's letter and the digits of its partitions, such as "t01"."""


class Reshape(NamedTuple):
    """A split or a merge."""

    parents: tuple[int, ...]
    children: Spans


class DeleteTopic(NamedTuple):
    """The deletion is committed in the cluster metadata. The topic's ranges go on until `CloseRanges`."""

    topic: str


class CloseRanges(NamedTuple):
    groups: tuple[int, ...]


Change = Reshape | DeleteTopic | CloseRanges


def topic_id(topic: str) -> bytes:
    return topic.encode() * 16


def range_record(span: str) -> RangeRecord:
    return RangeRecord(span[0], topic_id(span[0]), int(span[1]), int(span[-1]), (0,), 0)


class Layout(Constant):
    """One version of the cluster metadata. It stands in for `RangeTopics`."""

    def __init__(self, spans: Spans, version: int = 0, deleted: tuple[str, ...] = ()) -> None:
        self.label = version
        self.spans = spans
        self.deleted = deleted
        self.ranges = {group: range_record(span) for group, span in spans.items() if span[0] not in deleted}
        self.places = {span[0] + digit: group for group, span in spans.items() for digit in span[1:]}

    def __repr__(self) -> str:
        return f"version {self.label} of the metadata"

    def after(self, change: Change) -> Layout:
        spans, deleted = self.spans, self.deleted
        if isinstance(change, DeleteTopic):
            deleted += (change.topic,)
        else:
            spans = {group: span for group, span in spans.items() if group not in change[0]}
            spans |= change.children if isinstance(change, Reshape) else {}
        return Layout(spans, self.label + 1, deleted)

    def get_by_id(self, wanted: UUID) -> SimpleNamespace | None:
        ranges = self.ranges.items()
        found = sorted((record.last, group) for group, record in ranges if record.topic_id == wanted.bytes)
        if not found:
            return None
        return SimpleNamespace(
            partitions=range(found[-1][0] + 1), groups=[(group, last) for last, group in found]
        )


def becoming(record: RangeRecord, children: Spans) -> RangeRecord:
    """Return the record of a range that is to be split or merged."""
    becomes = tuple((group, int(span[1]), int(span[-1])) for group, span in children.items())
    return replace(record, becomes=becomes)
