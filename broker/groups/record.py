"""The stored form of a classic group: plain data for msgpack, written when a generation completes.

`read_record(make_record(group))` restores the same generation, members and assignments. Unknown keys are ignored,
so callers may add their own to a record.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, TypeAlias

from broker.groups.budget import Budget
from broker.groups.group import Group, Member, protocols_size_bytes
from broker.groups.states import GroupState

GroupRecord: TypeAlias = dict[str, Any]

RECORD_VERSION = 1


class BadGroupRecord(ValueError):
    """A stored group record is inconsistent or cannot be read by this version."""


def owner_field(owner: str) -> GroupRecord:
    """Records of anonymous clients have no owner."""
    return {"owner": owner} if owner else {}


def bytes_by_owner(record: Mapping[str, Any]) -> Counter[str]:
    """Estimate the memory of a record, which keeps its generation's metadata even if the members have replaced it."""
    sizes: Counter[str] = Counter()
    for member_id, stored in record["members"].items():
        texts = member_id, stored["instance"] or "", stored["client_id"], stored["assignment"]
        sizes[stored.get("owner", "")] += protocols_size_bytes(stored["protocols"]) + sum(map(len, texts))
    return sizes


def make_record(group: Group, assignments: Mapping[str, bytes] | None = None) -> GroupRecord:
    """Serialize a group. `assignments`, if given, replaces the members' current assignments in the record."""
    return {
        "version": RECORD_VERSION,
        "generation": group.generation_id,
        "protocol_type": group.protocol_type,
        "protocol": group.protocol_name,
        "leader": group.leader_id,
        **owner_field(group.owner),
        "members": {
            member.member_id: {
                "instance": member.group_instance_id,
                "client_id": member.client_id,
                "client_host": member.client_host,
                "session_timeout_ms": member.session_timeout_ms,
                "rebalance_timeout_ms": member.rebalance_timeout_ms,
                **owner_field(member.owner),
                "protocols": [[name, metadata] for name, metadata in member.protocols],
                "assignment": (
                    member.assignment if assignments is None else assignments.get(member.member_id, b"")
                ),
            }
            for member in group.members.values()
        },
    }


def read_record(group_id: str, record: Mapping[str, Any], budget: Budget) -> Group:
    """Restore a stable or empty group. The caller must set its deadlines.

    Raises:
        BadGroupRecord: The record is malformed or has an unknown version.
    """
    group = Group(group_id, budget)
    try:
        if record["version"] != RECORD_VERSION:
            raise BadGroupRecord(f"group {group_id!r}: record version {record['version']!r} is not known")
        for member_id, stored in record["members"].items():
            member = Member(
                member_id,
                group_instance_id=stored["instance"],
                client_id=stored["client_id"],
                client_host=stored["client_host"],
                session_timeout_ms=stored["session_timeout_ms"],
                rebalance_timeout_ms=stored["rebalance_timeout_ms"],
                protocols=[(name, metadata) for name, metadata in stored["protocols"]],
                assignment=stored["assignment"],
                owner=stored.get("owner", ""),
            )
            group.add(member, record["protocol_type"])
        group.owner = record.get("owner", "")
        group.generation_id = record["generation"]
        group.protocol_type = record["protocol_type"]
        group.protocol_name = record["protocol"]
        group.leader_id = record["leader"]
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        if isinstance(error, BadGroupRecord):
            raise
        raise BadGroupRecord(f"group {group_id!r}: the stored record is not readable ({error!r})") from error
    if group.members:
        if group.leader_id not in group.members or not group.supports(
            group.protocol_type or "", [group.protocol_name or ""]
        ):
            raise BadGroupRecord(f"group {group_id!r}: its leader or protocol does not match its members")
        group.state = GroupState.STABLE
    return group
