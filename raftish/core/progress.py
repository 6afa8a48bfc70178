"""The leader's replication state and flow control for one follower. See docs/raft.md, "Log replication".

PROBE      the point where the logs diverge is unknown, so appends are sent one at a time
REPLICATE  appends are pipelined, within the in-flight limits
SNAPSHOT   the leader no longer has the next entry, so the follower must fetch a snapshot
"""

from __future__ import annotations

from collections import deque
from enum import Enum

from raftish.core.config import Config


class Stage(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


# On Python 3.11, looking up an enum member takes as long as a function call.
PROBE, REPLICATE, SNAPSHOT = Stage


class Progress:
    def __init__(self, config: Config, next_index: int, now_ms: float) -> None:
        self._config = config
        self.stage = PROBE
        self.match = 0
        """The follower's log matches and is durable up to this index."""
        self.next = next_index
        self.caught_up_index = max(1, next_index - 1)
        """Where the log ended when the leader began to track the follower, or learned that it had lost its log."""
        self.last_contact_ms = now_ms
        self.is_quiescent = False
        """The follower gets no heartbeats of this group. Those of its node show that it is alive."""
        self.barrier_round = 0
        """The latest barrier round that the follower has answered."""
        self.sent_barrier_round = 0
        """The latest barrier round that an append has carried to the follower."""
        self.written = 0
        """The follower has written the log up to here, according to its barrier responses."""
        self.flush_requested = 0
        """The follower was asked to flush the log up to here."""
        self.sent_commit = 0
        self._moved_ms = now_ms
        self._probe: tuple[int, int] | None = None
        """In PROBE: (last index, bytes) of the outstanding probe."""
        self._inflight: deque[tuple[int, int]] = deque()
        """(last index, bytes) of each append."""
        self.inflight_bytes = 0

    def is_responsive(self, now_ms: float) -> bool:
        """Whether the follower is quiescent or has responded recently."""
        config = self._config
        return (
            self.is_quiescent
            or now_ms - self.last_contact_ms < config.silent_timeouts * config.election_timeout_ms
        )

    @property
    def may_send(self) -> bool:
        if self.stage is REPLICATE:
            return (
                len(self._inflight) < self._config.max_inflight_messages
                and self.inflight_bytes < self._config.max_inflight_bytes
            )
        return self.stage is PROBE and self._probe is None

    def sent(self, last_index: int, size_bytes: int, now_ms: float) -> None:
        """Record that the entries up to `last_index` were sent."""
        if self.stage is PROBE:
            self._probe = (last_index, size_bytes)
            self._moved_ms = now_ms
            return
        if not self._inflight:
            self._moved_ms = now_ms
        self.next = last_index + 1
        self._inflight.append((last_index, size_bytes))
        self.inflight_bytes += size_bytes

    def acknowledged(self, index: int, now_ms: float) -> bool:
        """Record that the follower has the entries up to `index`. Returns whether `match` advanced."""
        while self._inflight and self._inflight[0][0] <= index:
            self.inflight_bytes -= self._inflight.popleft()[1]
            self._moved_ms = now_ms
        advanced = index > self.match
        if advanced:
            self.match = index
            self._moved_ms = now_ms
        if self.stage is PROBE or (self.stage is SNAPSHOT and advanced):
            # If the entry before the probe matched, the follower is flushing the probe's entries: do not resend.
            probe = self._probe if index >= self.next - 1 else None
            self._enter(REPLICATE, self.match + 1, now_ms)
            if probe is not None and probe[0] > self.match:
                self.sent(*probe, now_ms)
        self.next = max(self.next, self.match + 1)
        return advanced

    def refused(self, prev_index: int, next_index: int, now_ms: float) -> None:
        """Handle a rejection of `prev_index`, unless it is stale."""
        if self.stage is SNAPSHOT or prev_index <= self.match:
            return
        if self.stage is REPLICATE or prev_index == self.next - 1:
            self._enter(PROBE, max(self.match + 1, min(next_index, prev_index)), now_ms)

    def needs_snapshot(self, now_ms: float) -> None:
        self._enter(SNAPSHOT, self.next, now_ms)

    def tick(self, now_ms: float) -> bool:
        """Return to PROBE after `retry_ms` without progress, as messages may be lost. Returns whether it did."""
        if now_ms - self._moved_ms < self._config.retry_ms:
            return False
        if self._inflight:
            self._enter(PROBE, self.match + 1, now_ms)
        elif self._probe is not None or self.stage is SNAPSHOT:
            # Keep `next`: `match` is 0 in a new term, and a timeout says nothing about the follower's log.
            self._enter(PROBE, self.next, now_ms)
        else:
            return False
        return True

    def _enter(self, stage: Stage, next_index: int, now_ms: float) -> None:
        self.stage = stage
        self.next = next_index
        self._probe = None
        self._moved_ms = now_ms
        self._inflight.clear()
        self.inflight_bytes = 0
