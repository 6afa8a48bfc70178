"""Dumps the Raft parts of a range's log: entry indexes and control entries."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from raftish.core import membership
from storage.segment.format import MEMBERS_FLAG, NOOP_FLAG, ROLL_FLAG, TRANSACTION_FLAG
from storage.segment.payloads import BadPayload, Prepare, Roll, decode, decode_transaction_entry
from storage.segment.scan import ControlEntry, ScannedEntry, Scanner
from storage.segment.segment_file import Segment

Item = dict[str, Any]


def numbers(segment: Segment) -> Item:
    """Return the segment's position in its Raft log."""
    numbered, numbering = segment.header.numbered, segment.numbering
    return {
        "first_segment": segment.header.ids[0],
        "first_index": numbered.first_index,
        "last_index": numbering.last_index if segment.state == "SEALED" else None,
        "previous_term": numbered.previous_term,
        "members": members(numbered.members),
    }


def indexed(segment: Segment, scanner: Scanner) -> Iterator[tuple[int | None, ScannedEntry | ControlEntry]]:
    """Yield each entry with its Raft index. In a compacted segment, only the roll entry has one."""
    if not segment.header.generation:
        return enumerate(scanner.all(), segment.numbering.first_index)
    last = segment.numbering.last_index
    return ((last if isinstance(entry, ControlEntry) else None, entry) for entry in scanner.all())


def control_entry(entry: ControlEntry, index: int | None) -> Item:
    """Describe a control entry."""
    return {
        "kind": "entry",
        "position": entry.position,
        "index": index,
        "term": entry.term,
        **_content(entry),
    }


def _content(entry: ControlEntry) -> Item:
    if entry.flag == NOOP_FLAG:
        return {"says": "noop"}
    if entry.flag == MEMBERS_FLAG:
        return {"says": "members", "members": members(entry.payload)}
    if entry.flag == TRANSACTION_FLAG:
        return _transaction_entry(entry.payload)
    assert entry.flag == ROLL_FLAG
    try:
        roll = decode(entry.payload, entry.term)
    except BadPayload:
        roll = None
    if not isinstance(roll, Roll):
        return {"says": "roll", "child": None, "created_ms": None}
    return {"says": "roll", "child": roll.child_id, "created_ms": roll.created_ms}


def _transaction_entry(payload: bytes) -> Item:
    try:
        content = decode_transaction_entry(payload)
    except BadPayload:
        return {"says": "malformed"}
    if isinstance(content, Prepare):
        return {"says": "prepare", "loss_terms": content.loss_terms, "transactions": content.keys}
    return {
        "says": "outcomes",
        "committed": content.committed,
        "aborted": content.aborted,
        "revoked": content.revoked,
    }


def members(packed: bytes) -> Item | None:
    """Decode a membership, or return None if it is invalid."""
    try:
        found = membership.decode(packed)
    except ValueError:
        return None
    return {"voters": sorted(found.voters), "learners": sorted(found.learners)}
