"""The controller's work on nodes: records their addresses, marks dead ones, and adds and removes members.

The metadata group is changed one member at a time to match the node records:

    JOINING   no message from it yet      wait
              it sends JoinIntent         record its directory id, then add it as a learner
              it is a learner             promote it once it has caught up
              it is a voter               mark the record UP
    UP        it is a dead voter          demote it, if the cluster then tolerates more failures
              it is a live learner        promote it once it has caught up
    LEAVING   it may hold replicas        wait until they have moved
              it is the controller        transfer the leadership; the next controller continues
              it is a member              remove it, if a majority of the remaining voters is live
              it is not a member          mark the record REMOVED and send it NodeRemoved

`next_action` needs only the records and the Raft membership, so a new controller continues where the last one stopped.
A node that already has data is never added, because the data may belong to another cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from enum import Enum
from typing import Final, NamedTuple, Protocol

from broker.config.broker_settings import BrokerSettings
from broker.controller.node_join import NodeJoin
from broker.metadata.moves import has_majority, removal_obstacle
from broker.metadata.node_registry import NodeRecord, NodeRegistry, NodeState, views
from broker.metadata.placement import NodeView
from broker.metadata.records import RangeRecord
from broker.peers.membership import JoinOffer, NodeRemoved
from broker.peers.ranges import TransferLeadership
from broker.replicas.leaderships import best_target
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.topics import RangeTopics
from broker.replicas.view import Members
from raftish.core.membership import Change, ChangeRefused, Membership, Step
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import GroupFailed
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Paced, Scheduler
from txn import keys
from txn.store import MetaStore, MetaStoreError
from wire.addresses import join_address
from wire.admin.cluster import LayoutChange
from wire.errors import KafkaError

log = logging.getLogger("sealog")

RECONCILE_MS: Final = 100
"""The minimum interval between two passes."""
MIN_VOTERS: Final = 3
"""Demotion never leaves fewer voters than this."""


class Action(Enum):
    ADD = "add a learner"
    PROMOTE = "promote"
    DEMOTE = "demote"
    STARTED = "mark it UP"
    TRANSFER_LEADERSHIP = "transfer the leadership"
    REMOVE = "remove"
    LEAVES = "mark it LEAVING"
    EMPTIED = "mark it REMOVED"


class NextAction(NamedTuple):
    action: Action
    node: int


def next_action(
    records: Mapping[int, NodeRecord],
    membership: Membership,
    leader: int,
    live_nodes: Collection[int],
    empty: Callable[[int], bool],
    holds: Callable[[int], bool] = lambda node: False,
) -> NextAction | None:
    """Return the next membership action, or None if none is needed or possible now.

    Args:
        live_nodes: The nodes with a recent heartbeat and an intact metadata log, including this one.
        empty: Returns whether a node has an empty data directory whose id is recorded.
        holds: Returns whether a node has replicas that must move before it leaves.
    """
    for node, record in sorted(records.items()):
        match record.node_state:
            case NodeState.JOINING:
                if node in membership.voters:
                    return NextAction(Action.STARTED, node)
                if node in membership.learners:
                    if has_majority(membership.voters | {node}, live_nodes):
                        return NextAction(Action.PROMOTE, node)
                elif empty(node):
                    return NextAction(Action.ADD, node)
            case NodeState.LEAVING:
                if node not in membership:
                    return NextAction(Action.EMPTIED, node)
                if holds(node):
                    continue
                if node == leader:
                    return NextAction(Action.TRANSFER_LEADERSHIP, node)
                if not removal_obstacle(membership.voters, node, live_nodes):
                    return NextAction(Action.REMOVE, node)
            case NodeState.UP | NodeState.DRAINING:
                if node not in membership:
                    # An unsafe recovery (`recover-unsafe`) has excluded it.
                    return NextAction(Action.LEAVES, node)
            case NodeState.REMOVED:
                if node in membership.learners:
                    return NextAction(Action.REMOVE, node)
    return _next_vote_change(records, membership, live_nodes)


def _next_vote_change(
    records: Mapping[int, NodeRecord], membership: Membership, live_nodes: Collection[int]
) -> NextAction | None:
    """Give a node that has returned its vote back, or take a dead node's away.

    Demotion aims at an odd number of voters. Going from five to four would tolerate no further failure that five do
    not, and the dead node's return could no longer restore a lost majority.
    """
    staying = sorted(
        node for node, one in records.items() if one.node_state in (NodeState.UP, NodeState.DRAINING)
    )
    voters = membership.voters
    for node in staying:
        if node in membership.learners and node in live_nodes and has_majority(voters | {node}, live_nodes):
            return NextAction(Action.PROMOTE, node)
    dead = [node for node in staying if records[node].dead and node in voters and node not in live_nodes]
    needed = 1 + len(voters) % 2
    if (
        len(dead) >= needed
        and len(voters) - needed >= MIN_VOTERS
        and not removal_obstacle(voters, dead[0], live_nodes)
    ):
        return NextAction(Action.DEMOTE, dead[0])
    return None


class Peers(Members, Protocol):
    """What the controller needs from the node's `ClusterMembership`."""

    join: NodeJoin


class NodeController:
    """Maintains the node records and the members of the metadata group, for one controller term.

    Attributes:
        wake: Asks for a pass, because a record or a node's liveness may have changed.
    """

    def __init__(
        self,
        store: MetaStore,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        peers: Peers,
        topics: RangeTopics,
        settings: BrokerSettings,
    ) -> None:
        assert peers.group is not None
        self.registry = NodeRegistry(store, scheduler.now_ms)
        self._store = store
        self._scheduler = scheduler
        self._rpc = rpc
        self._peers = peers
        self._topics = topics
        self._settings = settings
        self._group = peers.group
        self._down_since_ms: dict[int, int] = {}
        """On the monotonic clock. A new controller counts from zero."""
        self._returned_ms: dict[int, int] = {}
        """On the wall clock. A node that has returned gets leaderships only after a cooldown."""
        self.wake = Paced(scheduler, RECONCILE_MS, self._reconcile).wake

    def views(self, records: Mapping[int, NodeRecord] | None = None) -> list[NodeView]:
        """Return the nodes as placement sees them. A wiped node counts as down until it knows what it has lost."""
        directory, found = self._peers.directory, []
        for one in views(records or self.registry.all(), self._down() | directory.awaiting_metadata):
            room_bytes, is_low = directory.disk_room.get(one.id, (one.room_bytes, False))
            since_ms = max(one.since_ms, self._returned_ms.get(one.id, 0))
            limit = directory.max_replicas.get(one.id) or self._topics.config.limits.replicas_per_node
            found.append(
                replace(
                    one,
                    max_replicas=limit,
                    since_ms=since_ms,
                    room_bytes=room_bytes,
                    is_disk_low=is_low,
                    damaged_groups=directory.damaged_groups.get(one.id, frozenset()),
                )
            )
        return found

    def _down(self) -> set[int]:
        return set(self._group.raft.membership) - self._peers.live_nodes()

    def changes(self) -> Iterator[LayoutChange]:
        """Describe the nodes that are joining, being drained or leaving."""
        members = self._group.raft.membership
        for node, record in self.registry.all().items():
            if record.node_state is NodeState.JOINING:
                status = "waiting for it to start with an empty data directory"
                if node in members:
                    status = "it is down" if node in self._down() else "copying the metadata"
                yield LayoutChange(f"node {node}", "join", status, is_of_node=True)
            elif record.node_state in (NodeState.DRAINING, NodeState.LEAVING):
                goal = "drain" if record.node_state is NodeState.DRAINING else "leave"
                if held := sum(self._holding(node, self._topics.ranges.values())):
                    yield LayoutChange(f"node {node}", goal, f"replicas left on it: {held}", is_of_node=True)
                elif record.node_state is NodeState.LEAVING:
                    obstacle = removal_obstacle(members.voters, node, self._intact())
                    yield LayoutChange(
                        f"node {node}", goal, obstacle or "leaving the metadata group", is_of_node=True
                    )

    def _reconcile(self) -> None:
        try:
            self.register()
            self._mark_dead_nodes()
            self._record_directory_ids()
            self._change_membership()
        except MetaStoreError as error:
            log.info("cannot update the node records now: %s", error)
        except (NotLeader, NotNow, ChangeRefused, GroupFailed, KafkaError) as error:
            log.info("cannot change the cluster membership now: %s", error)

    def register(self) -> None:
        """Record every voter, with its client address and rack once it has announced them. Raises MetaStoreError."""
        brokers, known = {one.id: one for one in self._peers.brokers()}, self.registry.all()
        for node in self._peers.voters():
            one, changes = brokers.get(node), {"peer": self._peers.peer_address(node)}
            if one is not None and one.port:
                changes |= {"address": join_address(one.host, one.port), "rack": one.rack or ""}
            if node not in known:
                self.registry.change(node, "found", **changes)
            elif one is not None and any(
                getattr(known[node], name) != value for name, value in changes.items()
            ):
                self.registry.change(node, "start", **changes)

    def _mark_dead_nodes(self) -> None:
        """See docs/raft.md, "Dead nodes". A wrong mark causes needless copying, but no loss."""
        now_ms, timeout_ms = self._scheduler.monotonic_ms(), self._settings.current.dead_node_timeout_ms
        down = self._down()
        self._returned_ms |= dict.fromkeys(self._down_since_ms.keys() - down, self._scheduler.now_ms())
        self._down_since_ms = {node: self._down_since_ms.get(node, now_ms) for node in down}
        for node, record in self.registry.all().items():
            since_ms = self._down_since_ms.get(node)
            if record.node_state in (NodeState.JOINING, NodeState.REMOVED):
                continue
            if since_ms is None or not timeout_ms:
                if record.dead:
                    self.registry.set_dead(node, False)
                    log.warning("node %d no longer counts as dead", node)
            elif not record.dead and now_ms - since_ms >= timeout_ms:
                self.registry.set_dead(node, True)
                log.warning(
                    "node %d has been down for %d s (dead_node_timeout_ms); its replicas move to other nodes",
                    node,
                    (now_ms - since_ms) // 1000,
                )

    def _intact(self) -> set[int]:
        leadership = self._group.raft.leadership
        return leadership.intact() & self._peers.live_nodes() if leadership is not None else set()

    def _record_directory_ids(self) -> None:
        """Record the directory id of each joining node, and answer nodes that send `JoinIntent`."""
        if not any(map(self._peers.directory.is_empty, self._peers.join.announced_ids)):
            return
        for node, record in self.registry.all().items():
            directory_id = self._peers.join.announced_ids.get(node)
            if directory_id is None or not self._peers.directory.is_empty(node):
                continue
            if not record.folder and record.node_state is NodeState.JOINING:
                self.registry.change(node, "arrive", folder=str(directory_id))
            elif record.folder:
                # This also tells a member with a replaced data directory that it has lost its data.
                self._offer_join(node, record, self._group.raft.membership)

    def _change_membership(self) -> None:
        raft = self._group.raft
        records, membership = self.registry.all(), raft.membership
        self._contact_non_members(records, membership)
        if raft.memberships.index > raft.commit:
            self.wake()
            return
        step = next_action(
            records, membership, self._rpc.node_id, self._intact(), self._is_empty, self._holds
        )
        if step is not None:
            self.wake()
            self._execute(step, records)

    def _contact_non_members(self, records: Mapping[int, NodeRecord], membership: Membership) -> None:
        """Keep connections to joining nodes, and to removed nodes that are still running."""
        extra_addresses: dict[int, str] = {}
        # Not `live_nodes`: after a clean stop a node counts as live only when it serves, which a removed one cannot.
        seen = self._peers.directory.recently_seen()
        for node in set(records).difference(membership):
            node_state, peer = records[node].node_state, records[node].peer
            address = peer or self._peers.directory.addresses_of([node]).get(node)
            # An added node that restarts without a snapshot sends JoinIntent until it has applied some metadata.
            is_running = node in seen or self._peers.directory.is_empty(node)
            if node_state is NodeState.JOINING:
                extra_addresses[node] = peer
                self._offer_join(node, records[node], membership)
            elif node_state is NodeState.REMOVED and is_running and address:
                extra_addresses[node] = address
                self._rpc.send(node, NodeRemoved(self._group.raft.commit))
        self._peers.directory.extra_addresses = extra_addresses

    def _is_empty(self, node: int) -> bool:
        record = self.registry.all().get(node)
        announced = str(self._peers.join.announced_ids.get(node))
        return record is not None and record.folder == announced and self._peers.directory.is_empty(node)

    # fault point: membership.node-holds-replicas
    def _holds(self, node: int) -> bool:
        """Return whether `node` may still hold a replica, also by records that are not committed yet."""
        if any(self._holding(node, self._topics.ranges.values())):
            return True
        return any(
            self._holding(node, (RangeRecord.of(one.value) for _, one in self._store.scan(keys.RANGES)))
        )

    def _holding(self, node: int, records: Iterable[RangeRecord]) -> Iterator[bool]:
        """A live node must also have reported each replica as dropped. See `moves.forgotten`."""
        is_live = node in self._peers.live_nodes()
        return (
            node in one.holders or (is_live and node in one.left and node not in one.dropped)
            for one in records
        )

    def _offer_join(self, node: int, record: NodeRecord, membership: Membership) -> None:
        """Send the node the peer addresses that it needs to answer, and its recorded directory id."""
        directory_id = int(record.folder) if record.folder else None
        bootstrap = self._peers.join.bootstrap
        offer = JoinOffer(
            bootstrap.founders,
            bootstrap.directory_ids,
            directory_id,
            self._peers.directory.addresses_of(membership),
        )
        self._rpc.send(node, offer)

    # Executing an action.

    def _execute(self, step: NextAction, records: Mapping[int, NodeRecord]) -> None:
        node = step.node
        match step.action:
            case Action.ADD:
                log.warning("adding node %d as a learner", node)
                self._group.change_members(Change(Step.ADD_LEARNER, node))
            case Action.PROMOTE:
                self._group.change_members(Change(Step.PROMOTE, node))
                log.warning("node %d has caught up and becomes a voter", node)
            case Action.DEMOTE:
                self._group.change_members(Change(Step.DEMOTE, node))
                log.warning("node %d is dead and does not vote on the metadata until it returns", node)
            case Action.REMOVE:
                self._group.change_members(Change(Step.REMOVE, node))
                log.warning("node %d is removed", node)
            case Action.TRANSFER_LEADERSHIP:
                self._transfer_leadership(records)
            case Action.STARTED:
                self.registry.change(node, "start")
            case Action.LEAVES:
                self.registry.change(node, "remove")
            case Action.EMPTIED:
                self.registry.change(node, "emptied")

    def _transfer_leadership(self, records: Mapping[int, NodeRecord]) -> None:
        """Transfer the metadata leadership to the live, staying voter with the longest log."""
        leaving = {node for node, one in records.items() if one.node_state is NodeState.LEAVING}
        down = self._group.raft.membership.voters.difference(self._peers.live_nodes())
        if (target := best_target(self._group, leaving | down)) is not None:
            self._rpc.send(self._rpc.node_id, TransferLeadership(METADATA_GROUP, target))
