"""Quiescence: an idle Raft group sends no heartbeats and runs no timers. See docs/raft.md, "Quiescence".

An idle leader offers quiescence in its heartbeats. Once a follower has accepted, the heartbeats of their two nodes
stand in for those of the group, in both directions. This only changes when timers fire, so safety is not affected.
"""

from __future__ import annotations

from raftish.core.messages import NO_ROUND, Heartbeat, HeartbeatResponse
from raftish.core.progress import Progress
from raftish.core.replica import ReplicaState


class FollowerQuiescence:
    """A follower's side. Without `Raft.liveness`, it accepts no offer."""

    def __init__(self, raft: ReplicaState) -> None:
        self._liveness = raft.liveness
        self.is_quiescent = False
        """The election timer is stopped."""
        self._raft = raft
        self._round = NO_ROUND
        """The round of the accepted offer."""
        self._remind_at_ms: float | None = None
        """When to tell the leader, again, that this follower has woken up and expects heartbeats."""

    def on_heartbeat(self, message: Heartbeat) -> None:
        """Accept or decline the heartbeat's offer. A heartbeat without one ends the quiescence."""
        if self.is_quiescent and message.round <= self._round:
            return
        self._round = message.round
        self._remind_at_ms = None
        self.is_quiescent = message.quiesce and self._may_accept(message)

    def _may_accept(self, offer: Heartbeat) -> bool:
        raft = self._raft
        return (
            self._liveness is not None
            and self._liveness.is_reachable(offer.source)
            and offer.commit == raft.commit == raft.log.last_index
            and raft.outbox.hard_state_is_durable
            and not raft.outbox.hard_state.suspect
            and not raft.outbox.hard_state.rebuilding
        )

    def end(self) -> None:
        """End the quiescence without telling the leader, which knows already or has been replaced."""
        self.is_quiescent = False
        self._remind_at_ms = None

    def wake(self) -> None:
        """Restart the election timer from the last heartbeat of the leader's node, and tell the leader."""
        leader = self._raft.leader
        if self.is_quiescent:
            assert self._liveness is not None
            assert leader is not None
            self.is_quiescent = False
            self._remind_at_ms = self._raft.now_ms
            self._raft.resume_election_timer(self._liveness.last_contact_ms[leader])

    def tick(self) -> bool:
        """Ask the leader for heartbeats, if that is due. Returns whether a message was sent."""
        raft = self._raft
        if self._remind_at_ms is None or raft.now_ms < self._remind_at_ms:
            return False
        self._remind_at_ms = raft.now_ms + raft.config.heartbeat_ms
        if raft.leader is None or self._liveness is None or not self._liveness.is_reachable(raft.leader):
            return False
        raft.outbox.send_when_durable(HeartbeatResponse(raft.node_id, raft.leader, raft.term, NO_ROUND))
        return True


class LeaderQuiescence:
    """A leader's side, for one term. Maintains `Progress.is_quiescent`. Offers nothing without `Raft.liveness`."""

    def __init__(self, raft: ReplicaState, progress: dict[int, Progress]) -> None:
        self._raft = raft
        self._progress = progress
        self._liveness = raft.liveness
        self._first_offer_round: int | None = None
        """None while the group is busy. Responses to earlier rounds are about an earlier idle period."""

    def end(self) -> None:
        """Resume the heartbeats to all followers, for example because the log grows."""
        if self._first_offer_round is not None:
            self._first_offer_round = None
            for node in self._progress:
                self.wake_follower(node)

    def wake_follower(self, node: int) -> None:
        progress = self._progress.get(node)
        if progress is not None and progress.is_quiescent:
            progress.last_contact_ms = self.last_contact_ms(node)
            progress.is_quiescent = False

    def node_lost(self, node: int) -> None:
        progress = self._progress.get(node)
        if progress is not None and progress.is_quiescent:
            progress.is_quiescent = False
            # The node has been silent for an election timeout, so there is no need to wait for this follower.
            progress.last_contact_ms = float("-inf")

    def last_contact_ms(self, node: int) -> float:
        """The time of the follower's last sign of life."""
        progress = self._progress[node]
        if progress.is_quiescent:
            assert self._liveness is not None
            return max(progress.last_contact_ms, self._liveness.last_contact_ms[node])
        return progress.last_contact_ms

    def begin_round(self, number: int, *, is_idle: bool) -> None:
        """Offers begin one round after the group became idle, so that a busy group makes none."""
        if is_idle and self._first_offer_round is None and self._liveness is not None:
            self._first_offer_round = number + 1

    def offers(self, node: int, number: int) -> bool:
        """Whether heartbeat round `number` offers quiescence to `node`."""
        return (
            self._first_offer_round is not None
            and number >= self._first_offer_round
            and self._progress[node].match == self._raft.log.last_index
            and self._is_reachable(node)
        )

    def on_heartbeat_response(self, message: HeartbeatResponse) -> None:
        if message.quiescent and self.offers(message.source, message.round):
            self._progress[message.source].is_quiescent = True
        else:
            self.wake_follower(message.source)

    def _is_reachable(self, node: int) -> bool:
        return self._liveness is not None and self._liveness.is_reachable(node)

    @property
    def is_quiescent(self) -> bool:
        """Whether a majority is quiescent, and every other follower has stopped responding."""
        if self._first_offer_round is None:
            return False
        raft = self._raft
        quiescent = [raft.node_id]
        for node, progress in self._progress.items():
            if progress.is_quiescent:
                quiescent.append(node)
            elif progress.is_responsive(raft.now_ms):
                return False
        return raft.membership.is_majority(quiescent)

    @property
    def misses_follower(self) -> bool:
        """Whether a follower on a reachable node is not quiescent, for example because it is not open yet."""
        return any(not one.is_quiescent and self._is_reachable(node) for node, one in self._progress.items())
