"""The Raft state machine of one group on one node. See docs/raft.md, "Driver contract".

The driver feeds in messages, ticks and proposals, then calls `take_output`. Messages that depend on durable state
are held back until the driver calls `persisted`, so those in `Output.messages` need not wait for a flush.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from typing import Any, Final, NamedTuple

from raftish.core.config import Config
from raftish.core.entries import HardState
from raftish.core.follower import Following
from raftish.core.leader import NEVER, Leadership, NotNow
from raftish.core.liveness import NodeLiveness
from raftish.core.log import LogView, RaftLog
from raftish.core.membership import Change, Membership, Memberships
from raftish.core.messages import (
    AppendRequest,
    AppendResponse,
    BarrierRequest,
    BarrierResponse,
    CatchUpRequest,
    CatchUpResponse,
    Heartbeat,
    HeartbeatResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    SnapshotRequest,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from raftish.core.outbox import Outbox, Output
from raftish.core.rebuild import Bounds, Rebuild
from raftish.core.suspicion import Suspicion

__all__ = ["NotLeader", "NotNow", "Output", "Proposed", "Raft", "Role"]

MAX_SUSPECT_EXTENSIONS = 2
"""How many failed elections of the other voters extend the time for which a suspect replica abstains."""


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


TRANSITIONS: Final[Mapping[Role, frozenset[Role]]] = {
    Role.FOLLOWER: frozenset({Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE}),
    Role.PRE_CANDIDATE: frozenset({Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE}),
    Role.CANDIDATE: frozenset({Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER}),
    Role.LEADER: frozenset({Role.FOLLOWER}),
}


_FROM_LEADER: Final = (AppendRequest, Heartbeat, SnapshotRequest, BarrierRequest)
_FROM_CANDIDATE: Final = (PreVoteRequest, VoteRequest)
_OF_REPLICATION: Final = frozenset(
    {AppendRequest, AppendResponse, BarrierRequest, BarrierResponse, Heartbeat}
)
"""The frequent messages. In the current term, `step` passes them straight to their handlers."""
NO_CONTACT: Final = float("-inf")


class NotLeader(Exception):
    """This node is not the leader, and the request had no effect. `leader` is the presumed leader, if known."""

    def __init__(self, leader: int | None) -> None:
        super().__init__(f"the leader is node {leader}" if leader is not None else "no leader is known")
        self.leader = leader


class Proposed(NamedTuple):
    """The log position of a proposal. It is committed once `last` is, provided that entry still has `term`."""

    term: int
    first: int
    last: int


def _if_leading(handler: Callable[[Leadership, Any], None]) -> Callable[[Raft, Any], None]:
    """Wrap the handler of a message that only a leader processes."""
    return lambda raft, message: handler(raft.leadership, message) if raft.leadership is not None else None


class Raft:
    """One replica of a Raft group. All times are milliseconds of the node's monotonic clock."""

    def __init__(
        self,
        node_id: int,
        config: Config,
        log: LogView,
        hard_state: HardState,
        known_members: Iterable[tuple[int, Membership]],
        jitter: Callable[[], float],
        now_ms: float,
        *,
        commit: int = 0,
        is_new: bool = False,
        may_campaign: bool = True,
        liveness: NodeLiveness | None = None,
        stopped_since_ms: float | None = None,
    ) -> None:
        """Restore a replica from its durable state.

        Args:
            log: The durable log.
            hard_state: The durable hard state.
            known_members: (index, membership) of the initial or snapshot configuration and of every later one.
            jitter: Returns a random fraction between 0 and 1 for each election timeout.
            commit: An index in `log` that the driver knows to have been committed before the restart.
            is_new: The replica is still in the group's initial, leaderless term, so it may vote without waiting.
            may_campaign: Whether the replica may campaign when its log lists it as a voter.
            liveness: The heartbeats of the other nodes. Without it, the group never quiesces.
            stopped_since_ms: The replica has processed no message after this time. The default is `now_ms`.
        """
        assert not (is_new and hard_state.vote is not None), "a node that has voted is not new"
        self.node_id = node_id
        self.config = config
        self.log = RaftLog(log)
        self.memberships = Memberships(known_members)
        self.may_campaign = may_campaign
        """Set by the driver."""
        self.required_peers: frozenset[int] | None = None
        """If set, the replica campaigns only while these are the other voters in its log. A re-added replica
        replays old configurations that list it as a voter."""
        self.may_lead_alone = True
        """The driver clears it while the log may be an older copy. No peer checks a sole voter's log."""
        self.announces_commits = True
        """The driver clears it if nothing waits at the followers. They then learn of commits with the next message."""
        self.now_ms = now_ms
        self.role = Role.FOLLOWER
        self.leader: int | None = None
        self.leadership: Leadership | None = None
        self.is_alone = False
        """This node leads a group without other members. See docs/raft.md, "A group of one"."""
        self.commit = max(self.log.first_index - 1, commit)
        self._jitter = jitter
        # A restarted node may have answered a leader just before it stopped, so stickiness applies. A new replica
        # cannot have: it leaves the initial term before it answers any leader.
        stopped_ms = now_ms if stopped_since_ms is None else stopped_since_ms
        self._leader_contact_ms = NO_CONTACT if is_new else stopped_ms
        self._abstains_from_ms = NO_CONTACT if is_new else now_ms
        """A suspect replica gives the others their full time to elect a leader, however late it is opened."""
        self._timeout_at_ms = NEVER
        self._granted: set[int] = set()
        self._refused: set[int] = set()
        self.outbox = Outbox(hard_state)
        self.term = hard_state.term
        """That of the hard state. Only `_begin_term` changes it."""
        self.liveness = liveness
        self.following = Following(self)
        self.suspicion = Suspicion(self)
        self.rebuild = Rebuild(self)
        self.has_offered_quiescence = False
        """Followers may be relying on this node's heartbeats, even after its leadership has ended."""
        self._votes: dict[int, VoteResponse] = {}
        """The votes that other nodes granted in the current election."""
        self._known_suspects: set[int] = set()
        """The voters that have reported being suspect since the last message from a leader."""
        self._terms_abstained: set[int] = set()
        """The terms in which others campaigned while this node abstained, since the last message from a leader."""
        self._durable_loss_term = hard_state.loss_term
        self._deferred: Message | None = None
        """A leader's message that waits until its loss term is durable here."""
        self._arm_timeout()
        self._take_committed_term()
        self._campaign_if_sole_voter()

    @property
    def loss_term(self) -> int:
        """On a leader: its log has every entry that was replicated in this term or a later one."""
        return self.outbox.hard_state.loss_term

    @property
    def membership(self) -> Membership:
        return self.memberships.current

    @property
    def is_leader(self) -> bool:
        return self.role is Role.LEADER

    @property
    def is_quiescent(self) -> bool:
        """Whether the driver may stop calling `tick` until the next input."""
        leadership = self.leadership
        if leadership is None:
            return self.following.quiescence.is_quiescent
        return leadership.quiescence.is_quiescent and not leadership.barriers

    def is_election_due(self, now_ms: float) -> bool:
        """Whether the election timer has expired. The driver may then put off the next `tick`."""
        return now_ms >= self._timeout_at_ms and self.leadership is None and not self.is_quiescent

    # Inputs.

    def tick(self, now_ms: float) -> bool:
        """Advance the timers. Returns False if there is no output to take, which keeps idle groups cheap."""
        if now_ms > self.now_ms:
            self.now_ms = now_ms
        if self.leadership is not None:
            if self.leadership.has_quorum():
                return self.leadership.tick()
            self._become_follower(self.term, None)
            return True
        if now_ms < self._timeout_at_ms or self.following.quiescence.is_quiescent:
            return self.following.quiescence.tick()
        self._arm_timeout()
        if self.role is Role.CANDIDATE and self.membership.voters == {self.node_id}:
            return False  # it waits only for the flush of its own vote, which another term would repeat
        if self._abstains() or self._must_wake_voters():
            # This only wakes the others and tells them whether the node is suspect. It ignores their answers.
            self._request_pre_votes()
            return True
        if not self._is_electable():
            return False
        self.following.quiescence.end()
        self._start_pre_vote()
        return True

    def step(self, message: Message, now_ms: float) -> None:
        """Process a message. Duplicated, delayed and reordered messages are safe."""
        if now_ms > self.now_ms:
            self.now_ms = now_ms
        state = self.outbox.hard_state
        if state.rebuilding and self.rebuild.awaits_bounds:
            return
        if message.term == state.term and type(message) in _OF_REPLICATION:
            self._HANDLERS[type(message)](self, message)
            return
        if isinstance(message, _FROM_CANDIDATE):
            self._wake_for_candidate(message.source)
        if isinstance(message, PreVoteRequest):
            self._on_pre_vote_request(message)
            return
        if isinstance(message, PreVoteResponse):
            self._on_pre_vote_response(message)
            return
        if isinstance(message, VoteRequest) and not message.transfer and self._leader_is_fresh():
            # Ignore it regardless of its term, so that a removed node cannot disrupt the group (dissertation,
            # 4.2.3).
            return
        if message.term > self.term:
            from_leader = isinstance(message, _FROM_LEADER)
            self._become_follower(message.term, message.source if from_leader else None)
        handler = self._HANDLERS.get(type(message))
        if handler is None:
            raise TypeError(f"not a Raft message: {message!r}")
        if message.term < self.term:
            self._on_old_term(message)
        else:
            handler(self, message)

    def propose(self, payloads: Sequence[bytes], now_ms: float, *, flush: bool = True) -> Proposed:
        """Append entries. With `flush=False` they are replicated, but not committed before `Leadership.flush`.

        Raises:
            NotLeader: This node is not the leader.
            NotNow: Too much is uncommitted, or a leadership transfer is in progress.
        """
        self._advance_clock(now_ms)
        return Proposed(self.term, *self._leading().propose(payloads, flush=flush))

    def change_members(self, change: Change, now_ms: float) -> Proposed:
        """Append a membership change. Raises `NotLeader`, `NotNow` or `ChangeRefused`."""
        self._advance_clock(now_ms)
        return Proposed(self.term, *self._leading().change_members(change))

    def transfer(self, target: int, now_ms: float) -> None:
        """Transfer the leadership to a voter. Raises as `change_members`.

        The transfer is abandoned after an election timeout. A TimeoutNow that arrives later only causes an election.
        """
        self._advance_clock(now_ms)
        self._leading().transfer(target)

    def barrier(self, context: Any, now_ms: float) -> None:
        """Start a barrier (see `raftish.core.barriers`). `Output.barriers` reports `context` exactly once.

        Raises:
            NotLeader: This node is not the leader.
            NotNow: Too many barriers are pending.
        """
        self._advance_clock(now_ms)
        self._leading().barrier(context)

    def campaign(self, now_ms: float) -> None:
        """Start a pre-vote without waiting for the election timeout, unless a leader is known."""
        self._advance_clock(now_ms)
        if self.leader is None and self.role in (Role.FOLLOWER, Role.PRE_CANDIDATE) and self._is_electable():
            self._start_pre_vote()

    def set_candidacy(
        self,
        now_ms: float,
        *,
        may_campaign: bool,
        may_lead_alone: bool,
        required_peers: frozenset[int] | None,
    ) -> None:
        """Set these attributes. A sole voter that becomes electable campaigns at once."""
        self._advance_clock(now_ms)
        self.may_campaign, self.may_lead_alone = may_campaign, may_lead_alone
        self.required_peers = required_peers
        self._campaign_if_sole_voter()

    def _campaign_if_sole_voter(self) -> None:
        if self.membership.voters == {self.node_id}:
            self.campaign(self.now_ms)

    def step_down(self, now_ms: float) -> None:
        """Stop leading. The next leader, which may be this node, has a later term."""
        self._advance_clock(now_ms)
        self._become_follower(self.term, None)

    def postpone_election(self, delay_ms: float) -> None:
        """Extend the running election timer, so that another replica can campaign first."""
        self._timeout_at_ms += delay_ms

    def node_lost(self, node: int, now_ms: float) -> None:
        """Report that `node` has sent no node heartbeat for an election timeout."""
        self._advance_clock(now_ms)
        if self.leadership is not None:
            self.leadership.quiescence.node_lost(node)
        elif node == self.leader:
            self.following.quiescence.wake()

    def node_restarted(self, node: int, now_ms: float) -> None:
        """Report that `node` has a new process incarnation, so its replica may have forgotten its quiescence."""
        self._advance_clock(now_ms)
        if self.leadership is not None:
            self.leadership.quiescence.wake_follower(node)
        elif node == self.leader:
            self.following.quiescence.wake()

    def persisted(self, seq: int, now_ms: float) -> None:
        """Report that all outputs up to `seq` are durable and readable from the driver's log."""
        self._advance_clock(now_ms)
        waited = not self.outbox.hard_state_is_durable
        if not self.outbox.persisted(seq):
            return
        self.log.persisted(seq)
        if waited and self.outbox.hard_state_is_durable:
            self._durable_loss_term = self.loss_term
            deferred, self._deferred = self._deferred, None
            if deferred is not None:
                self.step(deferred, now_ms)
        if waited and self.role is Role.CANDIDATE and self.outbox.hard_state_is_durable:
            self._count_vote(self.node_id, True)
        elif self.leadership is not None:
            self.leadership.advance_commit()

    def persisted_alone(self, index: int) -> None:
        """Report that the log is durable up to `index`, which commits it. Requires `is_alone`."""
        if index > self.commit:
            self.commit = self.log.durable_index = index

    def snapshot_installed(
        self, now_ms: float, known_members: Iterable[tuple[int, Membership]] | None = None
    ) -> None:
        """Report that the driver has durably replaced its log, as `Output.restore` requested.

        The new log may extend beyond the requested index, but must contain only committed entries. In that case,
        pass its configurations as `known_members`.
        """
        self._advance_clock(now_ms)
        self.following.installed(known_members)
        self._take_committed_term()

    def _take_committed_term(self) -> None:
        """A snapshot may be of a later term than the hard state. An earlier leader may lack its entries."""
        term = self.log.term_at(self.commit) or 0
        if term > self.term:
            self._become_follower(term, None)

    def snapshot_failed(self, now_ms: float) -> None:
        self._advance_clock(now_ms)
        self.following.restoring = None

    def begin_rebuild(self) -> None:
        """Stop taking part, because this replica has lost durable state. See `raftish.core.rebuild`."""
        self.outbox.set_hard_state(self.outbox.hard_state.marked_rebuilding())
        self.rebuild.bounds = None
        self._become_follower(self.term, None)
        self.suspicion.term_began()

    def resume_rebuild(self, bounds: Bounds) -> None:
        """Follow leaders again. `bounds` must come from states that were requested after the rebuild began."""
        # The replica may have voted in that term. A vote for itself keeps it from granting a second one.
        self._begin_term(max(self.term, bounds.term), self.node_id)
        self.outbox.set_hard_state(
            self.outbox.hard_state._replace(loss_term=max(self.loss_term, bounds.loss_term))
        )
        self.rebuild.bounds = bounds

    def take_output(self) -> Output:
        """Return the work that has accumulated since the last call."""
        if self.leadership is not None:
            self.leadership.send_all()
            if not self.leadership.progress:
                self.is_alone = self.leadership.is_alone()
        else:
            if self.outbox.hard_state.rebuilding:
                self.rebuild.finish_if_caught_up()
            self.following.acknowledge()
            self.following.answer_barrier()
        output = self.outbox.take(self.log)
        output.commit = self.commit
        return output

    # `ReplicaState`: used by `Leadership`, `Following` and `Suspicion`.

    def resume_election_timer(self, last_contact_ms: float) -> None:
        self._leader_contact_ms = max(self._leader_contact_ms, last_contact_ms)
        self._timeout_at_ms = self._leader_contact_ms + self.config.election_timeout_ms * (1 + self._jitter())

    def commit_to(self, index: int) -> None:
        if index <= self.commit:
            return
        if index > self.log.last_index:
            raise AssertionError(f"commit {index} is beyond the log's end {self.log.last_index}")
        self.commit = index
        self.memberships.forget_before(index)
        if self.leadership is not None and self._removal_is_committed():
            # A removed leader leads until its removal is committed (dissertation, 4.2.2).
            self.leadership.leave()
            self._become_follower(self.term, None)

    def _removal_is_committed(self) -> bool:
        return self.node_id not in self.memberships.current.voters and self.memberships.index <= self.commit

    # Roles.

    def _advance_clock(self, now_ms: float) -> None:
        if now_ms > self.now_ms:
            self.now_ms = now_ms

    def _leading(self) -> Leadership:
        if self.leadership is None:
            raise NotLeader(self.leader)
        return self.leadership

    def _move(self, role: Role) -> None:
        if role not in TRANSITIONS[self.role]:
            raise AssertionError(f"a {self.role.value} does not become a {role.value}")
        self.role = role
        self.following.quiescence.end()
        self._granted.clear()
        self._refused.clear()
        self._votes.clear()

    def _arm_timeout(self) -> None:
        self._timeout_at_ms = self.now_ms + self.config.election_timeout_ms * (1 + self._jitter())

    def _begin_term(self, term: int, vote: int | None) -> None:
        self.outbox.set_hard_state(self.outbox.hard_state._replace(term=term, vote=vote))
        self.term = term
        self.following.term_began()
        self.suspicion.term_began()
        self._deferred = None

    def _become_follower(self, term: int, leader: int | None) -> None:
        self.following.quiescence.wake()
        if term > self.term:
            self._begin_term(term, None)
        if self.leadership is not None:
            self.outbox.output.barriers += self.leadership.barriers.fail_all()
            self.leadership = None
            self.is_alone = False
            self._arm_timeout()
        self._move(Role.FOLLOWER)
        self.leader = leader

    @property
    def may_be_voter(self) -> bool:
        """Whether this node is a voter in any configuration that may be in effect.

        Until its removal is committed, a voter may be the only node that can win an election (dissertation, 4.2.2).
        """
        return any(self.node_id in one.voters for one in self.memberships.possible(self.commit))

    def _is_electable(self) -> bool:
        """Whether this node may be elected."""
        if self.outbox.hard_state.rebuilding or not (self.may_lead_alone or self._other_voters()):
            return False
        if self.required_peers not in (None, self.membership.voters - {self.node_id}):
            return False
        return (
            self.may_campaign
            and self.may_be_voter
            and self.following.restoring is None
            and not self._abstains()
        )

    def _must_wake_voters(self) -> bool:
        """A former leader that may not campaign must still tell its quiescent followers that they have no leader."""
        is_voter = self.node_id in self.membership.voters
        return self.has_offered_quiescence and is_voter and not self._is_electable()

    def _wake_for_candidate(self, candidate: int) -> None:
        if self.leadership is not None:
            self.leadership.quiescence.wake_follower(candidate)
        else:
            self.following.quiescence.wake()

    def _abstains(self) -> bool:
        """A suspect replica stays out of elections while the others may yet elect a leader without a loss."""
        if not self.outbox.hard_state.suspect:
            return False
        others = self.membership.voters - self._known_suspects - {self.node_id}
        # A candidate has passed a pre-vote without this node, so the others can elect a leader and deserve time to
        # retry after a split vote. The limit is for a voter that grants pre-votes but cannot flush its vote.
        waits = 1 + min(len(self._terms_abstained), MAX_SUSPECT_EXTENSIONS)
        wait_ms = waits * self.config.suspect_timeouts * self.config.election_timeout_ms
        waited_ms = self.now_ms - max(self._leader_contact_ms, self._abstains_from_ms)
        return self.membership.is_majority(others) and waited_ms < wait_ms

    def _start_pre_vote(self) -> None:
        self._move(Role.PRE_CANDIDATE)
        self.leader = None
        self._granted.add(self.node_id)
        if self.membership.is_majority(self._granted):
            self._start_election(transfer=False)
        else:
            self._request_pre_votes()

    def _request_pre_votes(self) -> None:
        log, suspect = self.log, self.outbox.hard_state.suspect
        for node in self._other_voters():
            self.outbox.send(
                PreVoteRequest(self.node_id, node, self.term + 1, log.last_index, log.last_term, suspect)
            )

    def _start_election(self, *, transfer: bool) -> None:
        self._move(Role.CANDIDATE)
        self.leader = None
        self._begin_term(self.term + 1, self.node_id)
        self._arm_timeout()
        log = self.log
        for node in self._other_voters():
            self.outbox.send_when_durable(
                VoteRequest(self.node_id, node, self.term, log.last_index, log.last_term, transfer)
            )

    def _other_voters(self) -> list[int]:
        return [node for node in sorted(self.membership.voters) if node != self.node_id]

    def _count_vote(self, node: int, granted: bool) -> None:
        (self._granted if granted else self._refused).add(node)
        if self.membership.is_majority(self._granted):
            self._win()
        elif self.membership.is_majority(self._refused):
            self._become_follower(self.term, None)

    def _win(self) -> None:
        """Become the leader once the loss term is durable: no log may have entries of this term without it."""
        state = self.outbox.hard_state
        loss_term = self._loss_term_of_election()
        if loss_term > state.loss_term:
            self.outbox.set_hard_state(state._replace(loss_term=loss_term))
        elif self.outbox.hard_state_is_durable:
            self._become_leader()

    # fault point: raft.loss-term-of-election
    def _loss_term_of_election(self) -> int:
        """A majority of voters that are not suspect proves that this log has every replicated entry, except for the
        losses that those voters know of."""
        votes = self._votes
        trusted = {node for node, vote in votes.items() if not vote.suspect}
        if not self.outbox.hard_state.suspect:
            trusted.add(self.node_id)
        if not self.membership.is_majority(trusted):
            return self.term
        return max((vote.loss_term for vote in votes.values()), default=0)

    def _become_leader(self) -> None:
        self._move(Role.LEADER)
        self.leader = self.node_id
        # Either the voters proved that this log lacks nothing, or the loss term says that it may.
        self.outbox.set_hard_state(self.outbox.hard_state._replace(suspect=False))
        self.leadership = Leadership(self)

    # fault point: raft.leader-stickiness
    def _leader_is_fresh(self) -> bool:
        """Whether leader stickiness forbids a vote: this node leads, or has a recent message from a leader."""
        return self.is_leader or self.now_ms - self._leader_contact_ms < self.config.election_timeout_ms

    # Elections.

    # fault point: raft.pre-vote-request
    def _on_pre_vote_request(self, message: PreVoteRequest) -> None:
        if message.suspect:
            self._known_suspects.add(message.source)
        is_up_to_date = self.log.is_up_to_date(message.last_index, message.last_term)
        if not is_up_to_date and self.leader is not None and not self._leader_is_fresh():
            # Barriers leave some followers behind. A failover must not take longer because one of them timed out first.
            soon_ms = self.now_ms + self.config.heartbeat_ms * self._jitter()
            self._timeout_at_ms = min(self._timeout_at_ms, soon_ms)
        granted = (
            message.term > self.term
            and is_up_to_date
            and self.rebuild.allows_vote(message.last_term, message.last_index)
            and not self._leader_is_fresh()
            and not self._abstains()
        )
        term = message.term if granted else self.term
        self.outbox.send(PreVoteResponse(self.node_id, message.source, term, granted))

    def _on_pre_vote_response(self, message: PreVoteResponse) -> None:
        if not message.granted and message.term > self.term:
            self._become_follower(message.term, None)
        elif self.role is Role.PRE_CANDIDATE and (not message.granted or message.term == self.term + 1):
            (self._granted if message.granted else self._refused).add(message.source)
            if self.membership.is_majority(self._granted):
                self._start_election(transfer=False)
            elif self.membership.is_majority(self._refused):
                self._become_follower(self.term, None)

    # fault point: raft.vote-request
    def _on_vote_request(self, message: VoteRequest) -> None:
        state = self.outbox.hard_state
        if self._abstains():
            self._terms_abstained.add(message.term)
        granted = (
            state.vote in (None, message.source)
            and self.log.is_up_to_date(message.last_index, message.last_term)
            and self.rebuild.allows_vote(message.last_term, message.last_index)
            and not self._abstains()
        )
        if granted:
            self.outbox.set_hard_state(state._replace(vote=message.source))
            self._arm_timeout()
        self.outbox.send_when_durable(
            VoteResponse(self.node_id, message.source, self.term, granted, state.suspect, state.loss_term)
        )

    def _on_vote_response(self, message: VoteResponse) -> None:
        if self.role is Role.CANDIDATE:
            if message.granted:
                self._votes[message.source] = message
            self._count_vote(message.source, message.granted)

    def _on_timeout_now(self, message: TimeoutNow) -> None:
        if self.leadership is None and self._is_electable():
            self._start_election(transfer=True)

    # Following.

    def _on_old_term(self, message: Message) -> None:
        """Tell a stale sender the current term. With pre-vote, it might otherwise never learn it."""
        if isinstance(message, _FROM_LEADER):
            self.outbox.send_when_durable(HeartbeatResponse(self.node_id, message.source, self.term, 0))
        elif isinstance(message, VoteRequest):
            self.outbox.send_when_durable(VoteResponse(self.node_id, message.source, self.term, False))

    def _follow(self, leader: int) -> None:
        if self.role is not Role.FOLLOWER:
            if self.is_leader:
                raise AssertionError(f"nodes {self.node_id} and {leader} both lead term {self.term}")
            self._move(Role.FOLLOWER)
        self.leader = leader
        self._leader_contact_ms = self.now_ms
        if self._known_suspects or self._terms_abstained:
            self._known_suspects.clear()
            self._terms_abstained.clear()
        self._arm_timeout()

    def _on_append_request(self, message: AppendRequest) -> None:
        self._follow(message.source)
        if message.barrier_round:
            self.following.on_barrier_request(
                message.barrier_round, message.prev_index + len(message.entries)
            )
        if self._has_loss_term(message):
            self.following.on_append_request(message)

    def _on_heartbeat(self, message: Heartbeat) -> None:
        self._follow(message.source)
        if self.config.detects_lost_entries and self.following.lacks_acknowledged_entries(message):
            self.begin_rebuild()
            return
        self.following.on_heartbeat(message)
        self.suspicion.on_leader_contact(message.source)

    def _on_snapshot_request(self, message: SnapshotRequest) -> None:
        self._follow(message.source)
        if self._has_loss_term(message):
            self.following.on_snapshot_request(message)

    # fault point: raft.store-loss-term
    def _has_loss_term(self, message: AppendRequest | SnapshotRequest) -> bool:
        """Whether the leader's loss term is durable here. If not, store it and process the message afterwards.

        The message may replace replicated entries, and this node's later votes must report that.
        """
        if message.loss_term <= self._durable_loss_term:
            return True
        if message.loss_term > self.loss_term:
            self.outbox.set_hard_state(self.outbox.hard_state._replace(loss_term=message.loss_term))
        self._deferred = message
        return False

    def _on_barrier_request(self, message: BarrierRequest) -> None:
        self._follow(message.source)
        self.following.on_barrier_request(message.round, message.index)

    def _on_catch_up_response(self, message: CatchUpResponse) -> None:
        self.suspicion.on_catch_up_response(message)

    _HANDLERS: Final[Mapping[type[Any], Callable[[Raft, Any], None]]] = {
        VoteRequest: _on_vote_request,
        VoteResponse: _on_vote_response,
        AppendRequest: _on_append_request,
        AppendResponse: _if_leading(Leadership.on_append_response),
        Heartbeat: _on_heartbeat,
        HeartbeatResponse: _if_leading(Leadership.on_heartbeat_response),
        SnapshotRequest: _on_snapshot_request,
        BarrierRequest: _on_barrier_request,
        BarrierResponse: _if_leading(Leadership.on_barrier_response),
        CatchUpRequest: _if_leading(Leadership.on_catch_up_request),
        CatchUpResponse: _on_catch_up_response,
        TimeoutNow: _on_timeout_now,
    }
