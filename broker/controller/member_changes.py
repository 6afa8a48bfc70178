"""Adds and removes cluster nodes: the controller changes the metadata group, one member at a time, to match the
records.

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

`next_step` needs only the records and the Raft membership, so a new controller continues where the last one stopped. A
node that already has data is never added, because the data may belong to another cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from enum import Enum
from typing import Final, NamedTuple, Protocol

from broker.controller.node_join import NodeJoin
from broker.metadata.moves import may_hold
from broker.metadata.node_registry import NodeRecord, NodeRegistry, NodeState
from broker.metadata.placement import has_majority
from broker.metadata.records import RangeRecord
from broker.peers.membership import JoinOffer, NodeRemoved
from broker.replicas.leadership_transfer import best_target
from broker.replicas.raft.peer_directory import PeerDirectory
from raftish.core.membership import Change, ChangeRefused, Membership, Step
from raftish.core.raft import NotLeader, NotNow
from raftish.host.group import Group, GroupFailed
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Periodic, Scheduler
from txn import keys
from txn.store import MetaStore, MetaStoreError
from wire.errors import KafkaError

log = logging.getLogger("sealog")

RECONCILE_MS: Final = 200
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


def next_step(
    records: Mapping[int, NodeRecord],
    membership: Membership,
    leader: int,
    live_nodes: Collection[int],
    empty: Callable[[int], bool],
    holds: Callable[[int], bool] = lambda node: False,
) -> NextAction | None:
    """Return the next membership action, or None if none is needed or possible now.

    Args:
        live_nodes: The nodes with a recent heartbeat, including this one.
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
                if has_majority(membership.voters - {node}, live_nodes):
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
    if len(dead) >= needed and len(voters) - needed >= MIN_VOTERS and has_majority(voters, live_nodes):
        return NextAction(Action.DEMOTE, dead[0])
    return None


class Peers(Protocol):
    """What `MemberChanges` needs from the node's `ClusterMembership`."""

    directory: PeerDirectory
    join: NodeJoin

    def live_nodes(self) -> Collection[int]: ...


class MemberChanges:
    """The reconciliation loop for node membership.

    Args:
        scheduler: The scheduler of the controller's term.
        store: The writable store of that term.
        transfer_leadership: Transfers the leadership of the metadata group to the given node.
    """

    def __init__(
        self,
        rpc: RpcEndpoint,
        group: Group,
        peers: Peers,
        registry: NodeRegistry,
        scheduler: Scheduler,
        store: MetaStore,
        transfer_leadership: Callable[[int], None],
    ) -> None:
        self._rpc = rpc
        self._store = store
        self._node_join = peers.join
        self._live_nodes = peers.live_nodes
        self._transfer_to = transfer_leadership
        self._group = group
        self._peer_directory = peers.directory
        self._registry = registry
        Periodic(scheduler, RECONCILE_MS, self.reconcile)

    def reconcile(self) -> None:
        try:
            self._record_directory_ids()
            self._change_membership()
        except MetaStoreError as error:
            log.info("cannot update the node records now: %s", error)
        except (NotLeader, NotNow, ChangeRefused, GroupFailed, KafkaError) as error:
            log.info("cannot change the cluster membership now: %s", error)

    def _record_directory_ids(self) -> None:
        """Record the directory id of each joining node, and answer nodes that send `JoinIntent`."""
        if not any(map(self._peer_directory.is_empty, self._node_join.announced_ids)):
            return
        for node, record in self._registry.all().items():
            directory_id = self._node_join.announced_ids.get(node)
            if directory_id is None or not self._peer_directory.is_empty(node):
                continue
            if not record.folder and record.node_state is NodeState.JOINING:
                self._registry.change(node, "arrive", folder=str(directory_id))
            elif record.folder:
                # This also tells a member with a replaced data directory that it has lost its data.
                self._offer_join(node, record, self._group.raft.membership)

    def _change_membership(self) -> None:
        raft = self._group.raft
        records, membership = self._registry.all(), raft.membership
        live_nodes = self._live_nodes()
        self._contact_non_members(records, membership)
        if raft.memberships.index > raft.commit:
            return
        step = next_step(records, membership, self._rpc.node_id, live_nodes, self._is_empty, self._holds)
        if step is not None:
            self._execute(step, records)

    def _contact_non_members(self, records: Mapping[int, NodeRecord], membership: Membership) -> None:
        """Keep connections to joining nodes, and to removed nodes that are still running."""
        extra_addresses: dict[int, str] = {}
        # Not `live_nodes`: after a clean stop a node counts as live only when it serves, which a removed one cannot.
        seen = self._peer_directory.recently_seen()
        for node in set(records).difference(membership):
            node_state, peer = records[node].node_state, records[node].peer
            address = peer or self._peer_directory.addresses_of([node]).get(node)
            # An added node that restarts without a snapshot sends JoinIntent until it has applied some metadata.
            is_running = node in seen or self._peer_directory.is_empty(node)
            if node_state is NodeState.JOINING:
                extra_addresses[node] = peer
                self._offer_join(node, records[node], membership)
            elif node_state is NodeState.REMOVED and is_running and address:
                extra_addresses[node] = address
                self._rpc.send(node, NodeRemoved(self._group.raft.commit))
        self._peer_directory.extra_addresses = extra_addresses

    def _is_empty(self, node: int) -> bool:
        record = self._registry.all().get(node)
        announced = str(self._node_join.announced_ids.get(node))
        return record is not None and record.folder == announced and self._peer_directory.is_empty(node)

    # fault point: membership.node-holds-replicas
    def _holds(self, node: int) -> bool:
        """Return whether `node` may still hold a replica.

        A live node must also have reported each replica as dropped, since only it can do so. See `moves.forgotten`.
        """
        records = (RangeRecord.of(one.value) for _, one in self._store.scan(keys.RANGES))
        is_live = node in self._live_nodes()
        return any(
            may_hold(one, node) or (is_live and node in one.left and node not in one.dropped)
            for one in records
        )

    def _offer_join(self, node: int, record: NodeRecord, membership: Membership) -> None:
        """Send the node the peer addresses that it needs to answer, and its recorded directory id."""
        directory_id = int(record.folder) if record.folder else None
        bootstrap = self._node_join.bootstrap
        offer = JoinOffer(
            bootstrap.founders,
            bootstrap.directory_ids,
            directory_id,
            self._peer_directory.addresses_of(membership),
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
                self._registry.change(node, "start")
            case Action.LEAVES:
                self._registry.change(node, "remove")
            case Action.EMPTIED:
                self._registry.change(node, "emptied")

    def _transfer_leadership(self, records: Mapping[int, NodeRecord]) -> None:
        """Transfer the metadata leadership to the live, staying voter with the longest log."""
        leaving = {node for node, one in records.items() if one.node_state is NodeState.LEAVING}
        down = self._group.raft.membership.voters.difference(self._live_nodes())
        if (target := best_target(self._group, leaving | down)) is not None:
            self._transfer_to(target)
