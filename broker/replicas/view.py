"""How a node sees the cluster: combines the range records, the local Raft state and the peers' reports."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Protocol

from broker.metadata import moves, succession
from broker.metadata.assignment import replication_factor
from broker.metadata.cluster_view import (
    CURRENT_LAG,
    METADATA,
    NO_NODE,
    Broker,
    Leadership,
    Quorum,
    QuorumMember,
    RangeStatus,
    ReplicaWait,
)
from broker.metadata.records import overlapping
from broker.metadata.shards import shard_of
from broker.peers.ranges import LeaderStatus
from broker.replicas.changes import NodeChanges
from broker.replicas.hosted import HostedReplica, Stage
from broker.replicas.leader_epochs import FIRST_EPOCH, LeaderEpochs
from broker.replicas.manager import ReplicaManager
from broker.replicas.raft.min_insync import ReplicaWaiters, required_above_majority, too_few
from broker.replicas.raft.peer_directory import PeerDirectory
from broker.replicas.range_summaries import RangeSummaries, RangeSummary
from broker.replicas.sequence_gaps import SequenceGaps
from broker.replicas.topics import RangeTopics
from raftish.host.group import Group
from raftish.host.host import Host
from raftish.tasks import Future, any_of, sleep
from storage.io.clock import Scheduler
from storage.segment.payloads import LossTerms
from txn.participant.partition import Partition
from wire.errors import ErrorCode


class Members(Protocol):
    """The cluster's nodes, as `ClusterMembership` knows them."""

    node_id: int
    has_peers: bool
    group: Group | None
    directory: PeerDirectory

    def brokers(self) -> Sequence[Broker]: ...

    def recent_brokers(self) -> Sequence[Broker]: ...

    def live_nodes(self) -> set[int]: ...

    def controller_id(self) -> int | None: ...

    def voters(self) -> Collection[int]: ...

    def peer_address(self, node: int) -> str: ...


class RangesView:
    """What this node currently knows about brokers, ranges and leaders. It may be stale. No method blocks."""

    def __init__(
        self,
        members: Members,
        host: Host,
        clock: Scheduler,
        topics: RangeTopics,
        replica_manager: ReplicaManager,
        epochs: LeaderEpochs,
        changes: NodeChanges,
    ) -> None:
        self._changes = changes
        self.epochs = epochs
        self.members = members
        self.node_id = members.node_id
        self.has_peers = members.has_peers
        """False if the node runs without `--peers`, so that no other node can join it."""
        self.sequence_gaps = SequenceGaps(has_peers=self.has_peers)
        self._clock = clock
        self._topics = topics
        self.group_of = topics.group_of
        self._replica_manager = replica_manager
        self.leaders = epochs.leaders
        self.is_failing_over = host.is_failing_over
        self._default_factor = topics.config.default_replication_factor
        self._no_leader = Leadership(NO_NODE, -1, (), ())
        self.summaries = RangeSummaries(self.summarize, replica_manager.changes.reader())

    def changed(self, deadline_ms: float | None = None) -> Future[None]:
        """Return a future that completes when the view may have changed, or just after a monotonic `deadline_ms`."""
        if deadline_ms is None:
            return self._changes.wait()
        remaining_ms = max(deadline_ms - self._clock.monotonic_ms(), 0)
        return any_of(self._changes.wait(), sleep(self._clock, remaining_ms + 1))

    def brokers(self) -> Sequence[Broker]:
        """Return the brokers to list to clients. Some may be down."""
        return self.members.brokers()

    def controller(self) -> int:
        """Return the controller's node id, or NO_NODE."""
        group = self.members.group
        leader = group.leader if group is not None else None
        return NO_NODE if leader is None else leader

    def coordinator(self, key: str) -> int:
        """Return the coordinator of a consumer group, transactional id or sink, or NO_NODE."""
        leader = self.shard_leader(shard_of(key, self.shard_count)) if self.shard_count else None
        return NO_NODE if leader is None else leader

    @property
    def shard_count(self) -> int:
        """The number of coordinator shards, or 0 until this node has their records."""
        return len(self._topics.shard_groups)

    def shard_leader(self, shard: int) -> int | None:
        """Return the leader of a coordinator shard, or None if none is known."""
        groups = self._topics.shard_groups
        return self.leader_of(groups[shard]) if 0 <= shard < len(groups) else None

    # Partitions.

    def leads(self, partition: Partition) -> bool:
        """Return whether this node believes that it leads the partition."""
        return partition.log.leads or self._has_failed_alone(self._hosted(partition))

    @staticmethod
    def _has_failed_alone(hosted: HostedReplica | None) -> bool:
        """A range's only replica has no successor, so it serves reads and reports its storage error to producers."""
        if hosted is None or not hosted.has_failed or (joined := hosted.raft_group) is None:
            return False
        return len(hosted.record.holders) == len(set(joined.raft.membership)) == 1

    def has_committed_in_term(self, partition: Partition) -> bool:
        """False also for a range that was split or merged, because its successors may be ahead of it."""
        hosted = self._hosted(partition)
        led = hosted.range if hosted is not None else None
        if led is None or led.group is None:
            return False
        replica = led.replica
        if led.has_committed_in_term:
            return not replica.is_retired
        is_complete = (
            self._has_failed_alone(hosted) and replica.chain.term_at(replica.commit_index) == replica.term
        )
        return is_complete and not replica.is_retired

    def group_has_committed_in_term(self, group: int) -> bool:
        """Return whether this node has committed an entry in its term as leader of `group`, which may be retired."""
        hosted = self._replica_manager.hosted.get(group)
        return hosted is not None and hosted.range is not None and hosted.range.has_committed_in_term

    def own_loss_term(self, group: int) -> int:
        """`Raft.loss_term` of a range that this node leads. It does not cover the range's ancestors."""
        joined = self._joined(group)
        assert joined is not None
        return joined.raft.loss_term

    def loss_terms(self, group: int) -> LossTerms:
        """Return the loss terms of the partitions of a range that this node leads, including its ancestors' losses."""
        return succession.loss_terms(self._replica_manager.hosted[group].record, self.own_loss_term(group))

    def loss_term(self, group: int, partition: int) -> int:
        """Return one partition's item of `loss_terms`."""
        return next(term for _, last, term in self.loss_terms(group) if partition <= last)

    def confirm_leadership(self, partitions: Iterable[Partition], done: Callable[[], None]) -> bool:
        """Run a barrier on the ranges of these partitions that this node leads.

        Returns:
            False if there is nothing to confirm. Otherwise `done` is called later, and at that time `leads` is true
            only for partitions that had no newer leader when this was called.
        """
        logs = dict.fromkeys(partition.log for partition in partitions if self.leads(partition))
        waiting = len(logs)

        def confirmed(_: Exception | None) -> None:
            nonlocal waiting
            waiting -= 1
            if not waiting:
                done()

        for log in logs:
            log.when_replicated(confirmed)
        return bool(logs)

    def _joined(self, group: int) -> Group | None:
        hosted = self._replica_manager.hosted.get(group)
        return hosted.range.group if hosted is not None and hosted.range is not None else None

    def is_held_for_split_or_merge(self, partition: Partition) -> bool:
        """Return whether writes should wait for a split or merge.

        That is so if this node leads the ending parent range, or has a replica of a child that has no leader yet.
        """
        group = self._topics.group_of(partition)
        record = self._topics.ranges.get(group) if group is not None else None
        if group is None or record is None:
            return False
        if record.base_term:
            if self._never_had_a_leader(group):
                return group in self._replica_manager.hosted
            leader = self.of_group(group).leader
            if leader not in (NO_NODE, self.node_id):
                return False
            if leader == self.node_id and not self.leads(partition):
                return group in self._replica_manager.hosted  # Raft has won, and has yet to tell the replica.
        return bool(getattr(partition.log, "is_retiring", False)) and self.leads(partition)

    def awaits_successor(self, partition: Partition) -> bool:
        """Return whether a split or merge is handing the partition to a child that has yet to commit an entry here."""
        if self.is_held_for_split_or_merge(partition):
            return True
        hosted = self._hosted(partition)
        is_child = hosted is not None and not self._topics.changing.isdisjoint(hosted.record.parents)
        return is_child and self.leads(partition) and not self.has_committed_in_term(partition)

    def is_any_held(self) -> bool:
        return bool(self._replica_manager.handed_over)

    def is_held(self, partition: Partition) -> bool:
        """Return whether this node is transferring the leadership of the partition's range."""
        return self._topics.group_of(partition) in self._replica_manager.handed_over

    def replica_wait(self, partition: Partition, min_insync_replicas: int) -> ReplicaWait | None:
        """Check `min.insync.replicas` before an `acks=all` write to a partition that this node leads.

        Returns:
            None if committing the write satisfies the setting. Otherwise a function to call once it is committed.

        Raises:
            KafkaError: NOT_ENOUGH_REPLICAS.
        """
        hosted = self._hosted(partition)
        group = hosted.raft_group if hosted is not None else None
        if hosted is None or group is None:
            return None
        required = required_above_majority(min_insync_replicas, len(group.raft.membership.voters))
        if not required:
            return None
        in_sync = len(self._in_sync(group))
        if in_sync < required:
            raise too_few(ErrorCode.not_enough_replicas, in_sync, required)
        if hosted.replica_waiters is None:
            hosted.replica_waiters = ReplicaWaiters(group, partial(self._in_sync, group))
        return partial(hosted.replica_waiters.add, min_insync_replicas)

    def _hosted(self, partition: Partition) -> HostedReplica | None:
        """Return the local replica that serves the partition, if any."""
        group = self._topics.serving_group(partition)
        return self._replica_manager.hosted.get(group) if group is not None else None

    def leadership(self, partition: Partition | None) -> Leadership:
        """Return the leadership to report to clients. As in Kafka, a leader that is not among `brokers` is omitted."""
        group = self._topics.group_of(partition) if partition is not None else None
        record = self._topics.ranges.get(group) if group is not None else None
        if partition is None or group is None or record is None:
            return self._no_leader
        if record.parents and not self.epochs.highest(group) and self._never_had_a_leader(group):
            # Until a child range has had a leader, direct clients to the leader of its parent.
            parents = {one: self._topics.ranges[one] for one in record.parents if one in self._topics.ranges}
            group = next(iter(overlapping(parents, partition.index, partition.index)), group)
        known = self.of_group(group)
        is_listed = known.leader == self.node_id or any(
            one.id == known.leader for one in self.members.brokers()
        )
        leader = known.leader if is_listed and not self._topics.is_restoring(partition) else NO_NODE
        epoch = known.epoch
        if leader != self.node_id:
            # Without a leader, `known` has -1 or the term of a candidate, which the next leader may not reach.
            epoch = max(self._last_epoch(group), 0 if known.leader == NO_NODE else epoch)
            leader = leader if epoch == known.epoch else NO_NODE  # It has been deposed.
        return Leadership(leader, epoch, record.ordered(known.replicas), record.ordered(known.in_sync), group)

    def _last_epoch(self, group: int) -> int:
        record, hosted = self._topics.ranges[group], self._replica_manager.hosted.get(group)
        # A single broker records no epochs. An only replica has won each of its elections.
        own = hosted.initial_term if hosted is not None and record.holders == {self.node_id} else 0
        return max(FIRST_EPOCH, record.base_term, self.epochs.highest(group), own)

    def _never_had_a_leader(self, group: int) -> bool:
        """Return whether this node knows of no leader of the range so far. An election may be under way."""
        if self.of_group(group).leader != NO_NODE:
            return False
        hosted, base_term = self._replica_manager.hosted.get(group), self._topics.ranges[group].base_term
        if hosted is None or hosted.replica is None:
            return max(self._replica_manager.stored_term(group), self.epochs.highest(group)) <= base_term
        # A leader may have failed before its first entry was durable here, and clients may know its epoch.
        led_term = max(hosted.initial_term, self.epochs.highest(group))
        return not hosted.replica.last_index and led_term <= base_term

    def of_group(self, group: int) -> Leadership:
        """Return a range's leadership, from the local replica or from other nodes' reports, whichever is newer."""
        record = self._topics.ranges.get(group)
        if record is None:
            return self._no_leader
        led = self.leaders.get(group)
        hosted = self._replica_manager.hosted.get(group)
        if hosted is not None and (joined := hosted.raft_group) is not None:
            raft = joined.raft
            voters = tuple(sorted(raft.membership.voters))
            if (hosted.stage is Stage.HERE and raft.leader == self.node_id) or self._has_failed_alone(hosted):
                return Leadership(self.node_id, raft.term, voters, self._in_sync(joined))
            # A removed replica may keep the term of an election that it lost, because no leader talks to it.
            is_holder = self.node_id in record.holders
            if led is None or (led.term < raft.term and is_holder) or led.leader == self.node_id:
                leader = raft.leader if raft.leader not in (None, self.node_id) else None
                return Leadership(NO_NODE if leader is None else leader, raft.term, voters, voters)
        if led is None:
            return Leadership(NO_NODE, -1, record.replicas, record.replicas)
        return Leadership(led.leader, led.term, led.voters, led.in_sync)

    def leader_of(self, group: int) -> int | None:
        """Return the leader of a range, or None if none is known."""
        joined = self._joined(group)
        if joined is not None and group in self._topics.ranges:
            raft, led = joined.raft, self.leaders.get(group)
            # The usual case, which the commit protocol meets for every message: a follower that knows its leader.
            if raft.leader not in (None, self.node_id) and (led is None or led.term <= raft.term):
                return raft.leader
        leader = self.of_group(group).leader
        return leader if leader != NO_NODE else None

    def summarize(self, group: int) -> RangeSummary | None:
        """Return a range's record, status and leader, bypassing the cache in `summaries`. None for an unknown range."""
        record = self._topics.ranges.get(group)
        if record is None:
            return None
        known, led, joined = self.of_group(group), self.leader_status(group), self._joined(group)
        report = led
        if known.leader == NO_NODE:
            led = None
        elif led is None or (led.leader, led.term) != (known.leader, known.epoch):
            led = LeaderStatus(known.leader, known.epoch, known.replicas, known.in_sync, 0)
        status = RangeStatus(
            record.name,
            known.replicas,
            known.leader,
            known.epoch,
            tuple(sorted({*(led.learners if led else ()), *record.target}.difference(known.replicas))),
            self._lag(joined) if joined is not None and known.leader == self.node_id else {},
            wanted=record.factor,
            out_of_sync=frozenset(known.replicas).difference(known.in_sync),
        )
        return RangeSummary(record, status, led, report)

    def leader_status(self, group: int) -> LeaderStatus | None:
        """Return the latest status from the range's leader, which may be this node."""
        hosted = self._replica_manager.hosted.get(group)
        if hosted is not None and hosted.range is not None and hosted.range.leads:
            return self.led(hosted)
        report = self.leaders.get(group)
        # Peers may still repeat what this node reported in an earlier term.
        return report if report is not None and report.leader != self.node_id else None

    def led(self, hosted: HostedReplica) -> LeaderStatus:
        """Return the status of a range that this node leads."""
        joined, replica = hosted.raft_group, hosted.replica
        assert joined is not None
        assert replica is not None
        raft = joined.raft
        record = self._topics.ranges.get(hosted.number)
        step, all_have_membership, all_have_replica = -1, False, False
        if record is not None and raft.leadership is not None and raft.memberships.index <= raft.commit:
            progress = raft.leadership.progress
            all_have_replica = all(one.match for one in progress.values())
            behind = {node for node, one in progress.items() if one.match < raft.memberships.index}
            all_have_membership = not behind
            is_confirmed = not record.target or hosted.confirmed_step == (raft.term, record.step)
            if (
                is_confirmed
                and moves.is_done(record.goal, raft.membership)
                and behind <= set(record.replicas)
            ):
                step = record.step
        return LeaderStatus(
            self.node_id,
            raft.term,
            tuple(sorted(raft.membership.voters)),
            self._in_sync(joined),
            hosted.leader_since_ms,
            tuple(sorted(raft.membership.learners)),
            step,
            all_have_membership,
            all_have_replica,
            replica.is_retired,
            raft.loss_term if replica.is_retired else 0,
            tuple(sorted(raft.leadership.responding())) if raft.leadership is not None else (),
            tuple(sorted(raft.leadership.intact())) if raft.leadership is not None else (),
            hosted.ready_step,
        )

    def _in_sync(self, group: Group) -> tuple[int, ...]:
        """The voters that respond to this node, the leader, and are not far behind."""
        out_of_sync = self._out_of_sync(group)
        return tuple(node for node in sorted(group.raft.membership.voters) if node not in out_of_sync)

    def _lag(self, group: Group) -> dict[int, int]:
        """How many entries each replica lacks. Empty unless this node leads the Raft group."""
        raft = group.raft
        if raft.leadership is None:
            return {}
        lag = {
            node: raft.log.last_index - progress.match for node, progress in raft.leadership.progress.items()
        }
        return lag | {self.node_id: 0}

    def _out_of_sync(self, group: Group) -> frozenset[int]:
        """The followers that are too far behind or have stopped answering. Empty unless this node is the leader."""
        raft = group.raft
        return frozenset(
            node
            for node, progress in (raft.leadership.progress.items() if raft.leadership is not None else ())
            if node != self.node_id
            and (
                raft.log.last_index - progress.match > CURRENT_LAG or not progress.is_responsive(raft.now_ms)
            )
        )

    # The cluster.

    def ranges(self) -> Sequence[RangeStatus]:
        """Return the status of all Raft groups, including the metadata group."""
        return [*self.metadata_status(), *self.summaries.statuses()]

    def metadata_status(self) -> list[RangeStatus]:
        """Return the status of the metadata group, or an empty list until this node has joined it."""
        metadata = self.members.group
        if metadata is None:
            return []
        raft = metadata.raft
        return [
            RangeStatus(
                METADATA,
                tuple(sorted(raft.membership.voters)),
                self.controller(),
                raft.term,
                tuple(sorted(raft.membership.learners)),
                self._lag(metadata),
                out_of_sync=self._out_of_sync(metadata),
            )
        ]

    def quorum(self) -> Quorum:
        """Return the state of the metadata group. Only the controller knows the other members' progress."""
        group = self.members.group
        assert group is not None, "the controller is a member"
        raft, now_ms = group.raft, self._clock.now_ms()
        followers = raft.leadership.progress if raft.leadership is not None else {}
        members = []
        for node in sorted(raft.membership):
            last_index = last_contact_ms = -1
            if node == self.node_id:
                last_index, last_contact_ms = raft.log.last_index, now_ms
            elif node in followers and followers[node].match:
                last_index = followers[node].match
                last_contact_ms = now_ms - int(raft.now_ms - followers[node].last_contact_ms)
            caught_up_ms = last_contact_ms if last_index >= raft.commit else -1
            members.append(
                QuorumMember(node, node in raft.membership.voters, last_index, last_contact_ms, caught_up_ms)
            )
        return Quorum(raft.term, raft.commit, members)

    def down_nodes(self) -> Collection[int]:
        """Return the members that are unreachable from this node or are stopping."""
        group, live_nodes = self.members.group, self.members.live_nodes()
        return [node for node in group.raft.membership if node not in live_nodes] if group is not None else ()

    def replication_factor(self, wanted: int) -> int:
        """Resolve the replication factor of a new topic. -1 means the default.

        Raises:
            KafkaError: INVALID_REPLICATION_FACTOR if `wanted` is not between 1 and the number of voters of the metadata
                group, which includes draining nodes.
        """
        group = self.members.group
        nodes = len(group.raft.membership.voters) if group is not None else 1
        return replication_factor(wanted, nodes, self._default_factor)
