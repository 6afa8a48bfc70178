"""Timeouts and limits of a Raft group."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    election_timeout_ms: float = 1000
    """A follower campaigns after one to two timeouts without a leader. A leader steps down after one timeout
    without a majority. A node grants no vote within one timeout of a leader's message.
    """
    heartbeat_ms: float = 150
    retry_ms: float = 500
    """Appends that are not acknowledged within this time are sent again."""
    silent_timeouts: float = 1.5
    """A leader regards a follower as unresponsive after this many election timeouts without a response."""
    suspect_timeouts: float = 3
    """A suspect replica neither votes nor campaigns until it has had no leader for this many election timeouts."""
    max_message_bytes: int = 1 << 20
    """The payload limit of one append. A larger entry is sent in an append of its own."""
    max_inflight_messages: int = 64
    """The in-flight limits apply per follower."""
    max_inflight_bytes: int = 8 << 20
    max_uncommitted_bytes: int = 64 << 20
    """Proposals that would exceed this limit are refused."""
    max_pending_barriers: int = 100_000
    promote_lag: int = 1000
    """The maximum number of entries that a learner may lag when it is promoted."""
    detects_lost_entries: bool = False
    """Mark a replica as `rebuilding` if it lacks entries that it has acknowledged. The driver must then rebuild it."""

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ms < self.election_timeout_ms:
            raise ValueError("heartbeat_ms must be positive and less than election_timeout_ms")
        if min(self.max_message_bytes, self.max_inflight_messages, self.max_inflight_bytes) < 1:
            raise ValueError("the message size and in-flight limits must be positive")
