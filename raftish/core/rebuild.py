"""A replica that lost durable state rejoins its group. See docs/raft.md, "Rebuilding lost state".

Such a replica may have forgotten terms, votes and entries that it had acknowledged. While `HardState.rebuilding` is
set, it goes through two stages:

1. It ignores all messages. Its driver collects a `PeerState` from every other member, and passes the result of
   `bounds_from` to `Raft.resume_rebuild`.
2. It follows leaders. Until its durable log is as up to date as `Bounds.last_entry`, it does not campaign, and votes
   as if its log ended there.

Only the mark is durable, so a restart returns to the first stage.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from raftish.core.replica import ReplicaState


class PeerState(NamedTuple):
    """What another member knew at some time after the loss."""

    term: int
    loss_term: int
    last_entry: tuple[int, int] | None
    """(term, index) of its last durable entry. None if it has no log, or is being rebuilt too."""
    may_be_voter: bool
    """Its `Raft.may_be_voter`."""


class Bounds(NamedTuple):
    """Upper bounds for everything that a replica can have forgotten."""

    term: int
    loss_term: int
    last_entry: tuple[int, int]


def bounds_from(peers: Mapping[int, PeerState], configurations: Iterable[Collection[int]]) -> Bounds | None:
    """Return the highest term, loss term and last entry of `peers`, which a rebuilding replica must reach.

    The log of a learner does not count. It cannot be elected, so entries that only it has would be out of reach, and
    none of them is committed: a leader that has appended a promotion commits nothing without that entry.

    Args:
        peers: The states of all other members. A majority is not enough: a missing node may be a candidate that holds
            a forgotten vote, or a leader that has counted a forgotten acknowledgement. Members may be missing only if
            the replica has kept its term and vote, and `peers` includes a leader of that term or a later one. That
            leader has every entry that the replica's earlier acknowledgements can commit.
            The states must be from a second round of requests. During the first, a leader may commit with a forgotten
            acknowledgement after others have answered, and then restart, fail or be demoted before its own answer.
        configurations: The voters of each configuration that may be in effect.

    Returns:
        None if fewer than half of a configuration's voters have a log, so a committed entry may have no copy left.
    """
    logs = {node: state.last_entry for node, state in peers.items() if state.last_entry is not None}
    if any(2 * len(logs.keys() & set(voters)) < len(voters) for voters in configurations):
        return None
    return Bounds(
        max(state.term for state in peers.values()),
        max(state.loss_term for state in peers.values()),
        max((last for node, last in logs.items() if peers[node].may_be_voter), default=max(logs.values())),
    )


class Rebuild:
    """The progress of one replica through the two stages."""

    def __init__(self, raft: ReplicaState) -> None:
        self._raft = raft
        self.bounds: Bounds | None = None

    @property
    def awaits_bounds(self) -> bool:
        return self._raft.outbox.hard_state.rebuilding and self.bounds is None

    def allows_vote(self, last_term: int, last_index: int) -> bool:
        """Whether a candidate with this last entry may get the vote, as far as forgotten entries are concerned."""
        if not self._raft.outbox.hard_state.rebuilding:
            return True
        bounds = self.bounds
        return bounds is not None and (last_term, last_index) >= bounds.last_entry

    def finish_if_caught_up(self) -> None:
        log, outbox = self._raft.log, self._raft.outbox
        if self.bounds is not None and log.last_durable_entry >= self.bounds.last_entry:
            self.bounds = None
            outbox.set_hard_state(outbox.hard_state._replace(rebuilding=False))
