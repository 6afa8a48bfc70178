"""The suspect mark of a replica that may have lost unflushed entries. See docs/raft.md, "Detecting lost writes".

A suspect replica may have told a leader that it wrote entries which it no longer has. Its vote therefore does not
prove that a candidate has every replicated entry. The mark is cleared when the replica's log has reached the point
where a leader's log ended after the mark was set, or when the replica wins an election.
"""

from __future__ import annotations

from raftish.core.messages import CatchUpRequest, CatchUpResponse
from raftish.core.replica import ReplicaState


class Suspicion:
    def __init__(self, raft: ReplicaState) -> None:
        self._raft = raft
        self._target: CatchUpResponse | None = None

    def term_began(self) -> None:
        # The next leader may overwrite the entry that the last one named.
        self._target = None

    def on_leader_contact(self, leader: int) -> None:
        """Ask the leader where its log ends, or clear the mark if this log has reached that entry."""
        raft = self._raft
        state = raft.outbox.hard_state
        if not state.suspect:
            return
        if self._target is None:
            raft.outbox.send_when_durable(CatchUpRequest(raft.node_id, leader, raft.term, state.incarnation))
        elif self._has_reached(self._target):
            raft.outbox.set_hard_state(state._replace(suspect=False))

    def on_catch_up_response(self, message: CatchUpResponse) -> None:
        # A response to an earlier incarnation may name an entry before those that were lost.
        if self._target is None and self._is_current(message):
            self._target = message
            self.on_leader_contact(message.source)

    # fault point: raft.catch-up-is-current
    def _is_current(self, message: CatchUpResponse) -> bool:
        return message.incarnation == self._raft.outbox.hard_state.incarnation

    # fault point: raft.suspect-has-caught-up
    def _has_reached(self, target: CatchUpResponse) -> bool:
        # The leader's last entry is of its own term, and a snapshot replaces only committed entries.
        log = self._raft.log
        return target.last_index < log.first_index or log.term_at(target.last_index) == target.term
