"""Pure functions on the `/layout/` records, which list a topic's segments and their partitions.

A record holds an epoch that counts its changes, and the segments of all ranges, parents before children. The
functions return a new record and leave the old one untouched, because the conditional write may be refused.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from itertools import pairwise
from typing import Any
from uuid import UUID

from storage.cleanup.compaction_job import Rewritten
from storage.log.replicated.compacted_names import Compacted
from storage.segment.layout import LayoutChanged, RollEvent, SegmentInfo, tails

Layout = dict[str, Any]


def directory(name: str, topic_id: UUID) -> str:
    """The directory of a topic's segments. The name is cut so that the whole fits a file name of 255 bytes."""
    return f"topics/{name[:222]}.{topic_id.hex}"


def new_layout(first_segment: SegmentInfo) -> Layout:
    return {"epoch": 1, "segments": [_record(first_segment)]}


def segments_of(layout: Layout) -> list[SegmentInfo]:
    return [
        SegmentInfo(
            record["id"],
            record["first"],
            record["last"],
            record["state"],
            tuple(record["parents"]),
            start_offsets=record.get("start_offsets"),
            end_offsets=record["end_offsets"],
            generation=record["generation"],
        )
        for record in layout["segments"]
    ]


def with_range(layout: Layout, first_segment: SegmentInfo) -> Layout:
    """Add a range for new partitions."""
    assert all(first_segment.first > segment["last"] for segment in layout["segments"])
    return _next(layout, [*layout["segments"], _record(first_segment)])


def with_children(layout: Layout, parents: Sequence[int], children: Sequence[tuple[int, int, int]]) -> Layout:
    """Make `children`, each (segment id, first partition, last partition), the tails in place of `parents`.

    Used for rolls, splits and merges. The parents stay ACTIVE until their footers are durable.

    Raises:
        LayoutChanged: A parent is no longer a tail, or the children cover different partitions.
    """
    current = {segment.segment_id: segment for segment in tails(segments_of(layout))}
    if any(parent not in current for parent in parents):
        raise LayoutChanged(f"one of the segments {list(parents)} is no longer the tail of its range")
    spans = [current[parent] for parent in parents]
    if [p for _, first, last in children for p in range(first, last + 1)] != [
        p for span in spans for p in range(span.first, span.last + 1)
    ]:
        raise LayoutChanged(f"segments {list(parents)} hold other partitions than {children}")
    made = [
        SegmentInfo(
            segment_id,
            first,
            last,
            "ACTIVE",
            tuple(span.segment_id for span in spans if span.first <= last and span.last >= first),
        )
        for segment_id, first, last in children
    ]
    return _next(layout, [*layout["segments"], *map(_record, made)])


def with_roll(layout: Layout, event: RollEvent) -> Layout:
    """The child continues the parent, with the same partitions. Raises LayoutChanged."""
    parent = next(segment for segment in layout["segments"] if segment["id"] == event.parent_id)
    return with_children(layout, (event.parent_id,), ((event.child_id, parent["first"], parent["last"]),))


def with_sealed(layout: Layout, segment_id: int, end_offsets: Mapping[int, int]) -> Layout:
    """Mark a segment as SEALED, once its footer is durable."""
    return _next(
        layout,
        [
            {**segment, "state": "SEALED", "end_offsets": dict(end_offsets)}
            if segment["id"] == segment_id
            else segment
            for segment in layout["segments"]
        ],
    )


def compaction_states(layout: Layout) -> dict[int, Compacted]:
    """Return what cleanup jobs have recorded, by segment id."""
    return {
        record["id"]: Compacted(
            record["generation"],
            record["cleaned_ms"],
            record["tombstones"],
            dirty=tuple(record.get("dirty", ())),
        )
        for record in layout["segments"]
    }


def _state_fields(state: Compacted) -> dict[str, Any]:
    return {
        "generation": state.generation,
        "cleaned_ms": state.cleaned_ms,
        "tombstones": state.tombstones,
        "dirty": list(state.dirty),
    }


def with_compacted(layout: Layout, rewritten: Sequence[Rewritten], now_ms: int) -> Layout:
    """Record the new generations of compacted segments.

    Raises:
        LayoutChanged: A segment was deleted, or another job compacted it first.
    """
    changes = {one.segment_id: one for one in rewritten}
    segments = []
    for segment in layout["segments"]:
        one = changes.pop(segment["id"], None)
        if one is None:
            segments.append(segment)
            continue
        if segment["generation"] not in (one.generation, one.generation - 1):
            raise LayoutChanged(f"segment {segment['id']} was compacted by another job")
        segments.append(segment | _state_fields(one.state(now_ms)))
    if changes:
        raise LayoutChanged(f"segments {sorted(changes)} are gone")
    return _next(layout, segments)


def with_joined(layout: Layout, generations: Mapping[int, int], joined: Rewritten, now_ms: int) -> Layout:
    """Replace consecutive segments with one that takes the id and the children of the last.

    `generations` maps the id of each joined segment, in log order, to its expected generation.

    Raises:
        LayoutChanged: A segment was deleted or has changed.
    """
    by_id = {segment["id"]: segment for segment in layout["segments"]}
    chain = [by_id[segment_id] for segment_id in generations if segment_id in by_id]
    if [(one["id"], one["generation"]) for one in chain] != list(generations.items()):
        raise LayoutChanged(f"one of the segments {list(generations)} was deleted or has changed")
    first, *_, last = chain
    assert last["id"] == joined.segment_id
    assert all(after["parents"] == [before["id"]] for before, after in pairwise(chain))
    one = last | {"parents": first["parents"]} | _state_fields(joined.state(now_ms))
    return _next(
        layout,
        [
            one if segment is last else segment
            for segment in layout["segments"]
            if segment is last or segment["id"] not in generations
        ],
    )


def without(layout: Layout, segment_ids: Set[int]) -> Layout:
    """Remove sealed segments. Their children keep naming them as parents.

    Raises:
        LayoutChanged: A segment is missing or not sealed.
    """
    going = [segment for segment in layout["segments"] if segment["id"] in segment_ids]
    if len(going) != len(segment_ids) or any(segment["state"] != "SEALED" for segment in going):
        raise LayoutChanged(f"one of the segments {sorted(segment_ids)} is missing or not sealed")
    return _next(layout, [segment for segment in layout["segments"] if segment["id"] not in segment_ids])


def _next(layout: Layout, segments: list[dict[str, Any]]) -> Layout:
    return {"epoch": layout["epoch"] + 1, "segments": segments}


def _record(info: SegmentInfo) -> dict[str, Any]:
    return {
        "id": info.segment_id,
        "first": info.first,
        "last": info.last,
        "state": info.state,
        "parents": list(info.parents),
        "end_offsets": None,
        "generation": 0,
        "cleaned_ms": None,
        "tombstones": False,
        **({"start_offsets": dict(info.start_offsets)} if info.start_offsets else {}),
    }
