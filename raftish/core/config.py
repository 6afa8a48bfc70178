"""Times and limits of a group."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    election_timeout_ms: float = 1000
    """A node that heard of no leader for one to two of these stands for election; a leader that heard no majority
    for one of them steps down; no vote is given within one of them after a leader was heard."""
    heartbeat_ms: float = 150
    retry_ms: float = 500
    """What was sent and not acknowledged for so long is sent again."""
    suspect_timeouts: float = 3
    """A suspect replica neither votes nor campaigns until it has had no leader for this many election timeouts."""
    max_message_bytes: int = 1 << 20
    """Of the payloads in one append; a single larger one travels alone."""
    max_inflight_messages: int = 64
    """Per follower; likewise the bytes."""
    max_inflight_bytes: int = 8 << 20
    max_uncommitted_bytes: int = 64 << 20
    """Proposals above it are refused."""
    max_pending_barriers: int = 100_000
    promote_lag: int = 1000
    """By how many entries a learner may be behind when it becomes a voter."""

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ms < self.election_timeout_ms:
            raise ValueError("heartbeats must come within the election timeout")
        if min(self.max_message_bytes, self.max_inflight_messages, self.max_inflight_bytes) < 1:
            raise ValueError("limits are positive")
