"""Fetching from the closest replica (KIP-392): the leader's choice of replica, and a follower's offset check. No I/O.

The leader redirects a consumer that names its rack to an in-sync replica in that rack. A follower serves only records
that it knows to be committed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from wire.errors import ErrorCode

NONE = -1
"""No preferred replica: the consumer keeps reading from the leader."""


@dataclass(frozen=True, slots=True)
class Replica:
    """A follower as its leader sees it, with the offsets of one partition. `in_sync` means live and nearly caught
    up."""

    node: int
    rack: str | None
    start_offset: int
    end_offset: int
    in_sync: bool = True


def preferred(
    client_rack: str, leader_rack: str | None, followers: Iterable[Replica], fetch_offset: int
) -> int:
    """Return the most advanced in-sync follower in the client's rack that has `fetch_offset`.

    Returns NONE if there is none, or if the leader is in that rack.
    """
    if not client_rack or client_rack == leader_rack:
        return NONE
    able = [
        one
        for one in followers
        if one.in_sync and one.rack == client_rack and one.start_offset <= fetch_offset <= one.end_offset
    ]
    return min(able, key=lambda one: (-one.end_offset, one.node)).node if able else NONE


def follower_error(fetch_offset: int, start_offset: int, end_offset: int) -> ErrorCode:
    """Return a follower's error code for a fetch at `fetch_offset`.

    An offset beyond the follower's end may be valid at the leader. OFFSET_NOT_AVAILABLE sends the client back there.
    """
    if fetch_offset > end_offset:
        return ErrorCode.offset_not_available
    if fetch_offset < start_offset:
        return ErrorCode.offset_out_of_range
    return ErrorCode.none
