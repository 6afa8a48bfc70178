"""Carries out what the records of nodes ask for: on the leader, one change of the cluster's members at a time.

    JOINING   not heard                     wait for it
              says that it has nothing      note the number that it gave itself, then ADD_LEARNER
              a learner                     PROMOTE as soon as it has caught up
              a voter                       the record becomes UP
    LEAVING   a range may name it           wait: its replicas are moved away
              it leads                      hand over: whoever leads then goes on
              a voter, or a learner         REMOVE, if a majority of the others is there
              no member                     the record becomes REMOVED, and the node hears that it is out

What is to be done is decided from the records and the group's members alone (`next_step`), so a new leader goes on
where the last one was. A node whose folder is not empty is never taken in: it may be another cluster's. A newcomer's
number is on record before it is a member, so that one that lost its folder is known again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple, Protocol

from broker.app.node_join import NodeJoin
from broker.metadata.cluster_view import Broker
from broker.metadata.moves import may_hold
from broker.metadata.node_registry import NodeRecord, NodeRegistry, NodeState
from broker.metadata.records import RangeRecord
from broker.peers.membership import JoinOffer, NodeRemoved
from broker.replicas.raft.peer_directory import PeerDirectory
from raftish.core.membership import Change, ChangeRefused, Membership, Step
from raftish.core.raft import NotLeader, NotNow
from raftish.host.host import Done, Group, GroupFailed
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Periodic, Scheduler
from txn import keys
from txn.store import MetaStore, MetaStoreError
from wire.errors import KafkaError

log = logging.getLogger("sealog")

RECONCILE_MS: Final = 200


class Action(Enum):
    ADD = "add a learner"
    PROMOTE = "promote"
    STARTED = "note that it takes part"
    TRANSFER_LEADERSHIP = "hand over"
    REMOVE = "remove"
    LEAVES = "note that it leaves"
    EMPTIED = "note that it is out"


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
    """None: nothing can be done, or is to be. `live_nodes`: nodes that were heard lately, this one too; `holds`:
    whether a node has something that is to be moved away before it goes."""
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
                    # A recovery without a majority (`recover-unsafe`) left it out.
                    return NextAction(Action.LEAVES, node)
            case NodeState.REMOVED:
                if node in membership.learners:
                    return NextAction(Action.REMOVE, node)
    return None


def has_majority(voters: Collection[int], live_nodes: Collection[int]) -> bool:
    return 2 * len(set(voters).intersection(live_nodes)) > len(voters)


class ControllerNode(Protocol):
    """The member that leads."""

    node_id: int
    rpc: RpcEndpoint

    def live_nodes(self) -> Collection[int]: ...

    def brokers(self) -> Sequence[Broker]: ...

    def transfer_leadership(self, target: int) -> None: ...


class MemberChanges:
    """On the scheduler of one leadership, with which it ends. `store` is the one that this leadership changes."""

    def __init__(
        self,
        member: ControllerNode,
        group: Group,
        peer_directory: PeerDirectory,
        registry: NodeRegistry,
        scheduler: Scheduler,
        store: MetaStore,
        node_join: NodeJoin,
    ) -> None:
        self._store = store
        self._node_join = node_join
        self._member = member
        self._group = group
        self._peer_directory = peer_directory
        self._registry = registry
        self._is_changing = False
        self._periodic = Periodic(scheduler, RECONCILE_MS, self.reconcile)

    def reconcile(self) -> None:
        try:
            self._record_directory_ids()
            self._change_membership()
        except MetaStoreError as error:
            log.info("nodes are not noted: %s", error)
        except (NotLeader, NotNow, ChangeRefused, GroupFailed, KafkaError) as error:
            log.info("members are not changed now: %s", error)

    def _record_directory_ids(self) -> None:
        """By which number each is known. Where nodes are is noted by the controller."""
        for node, record in self._registry.all().items():
            directory_id = self._node_join.announced_ids.get(node)
            if directory_id is None or not self._peer_directory.is_empty(node):
                continue
            if not record.folder and record.node_state is NodeState.JOINING:
                self._registry.change(node, "arrive", folder=str(directory_id))
            elif record.folder:
                # As long as it says that it has nothing, a member or not; one with another number hears that, too.
                self._offer_join(node, record, self._group.raft.membership)

    def _change_membership(self) -> None:
        raft = self._group.raft
        records, membership = self._registry.all(), raft.membership
        live_nodes = self._member.live_nodes()
        self._contact_non_members(records, membership, live_nodes)
        if self._is_changing or raft.memberships.index > raft.commit:
            return
        step = next_step(records, membership, self._member.node_id, live_nodes, self._is_empty, self._holds)
        if step is not None:
            self._execute(step, records)

    def _contact_non_members(
        self, records: Mapping[int, NodeRecord], membership: Membership, live_nodes: Collection[int]
    ) -> None:
        """Also with nodes that are to come, and with those that do not know yet that they are out."""
        extra_addresses: dict[int, str] = {}
        for node in {*records, *live_nodes}.difference(membership):
            record = records.get(node)
            node_state = record.node_state if record is not None else None
            peer = record.peer if record is not None else ""
            address = peer or self._peer_directory.addresses_of([node]).get(node)
            if node_state is NodeState.JOINING:
                extra_addresses[node] = peer
                self._offer_join(node, records[node], membership)
            elif node_state is NodeState.REMOVED and node in live_nodes and address:
                extra_addresses[node] = address
                self._member.rpc.send(node, NodeRemoved(self._group.raft.commit))
        self._peer_directory.extra_addresses = extra_addresses

    def _is_empty(self, node: int) -> bool:
        record = self._registry.all().get(node)
        announced = str(self._node_join.announced_ids.get(node))
        return record is not None and record.folder == announced and self._peer_directory.is_empty(node)

    def _holds(self, node: int) -> bool:
        """One that is there has told, too, that it has dropped what it had: nobody else could (`moves.forgotten`)."""
        records = [RangeRecord.of(one.value) for _, one in self._store.scan(keys.RANGES)]
        is_live = node in self._member.live_nodes()
        return any(
            may_hold(one, node) or (is_live and node in one.left and node not in one.dropped)
            for one in records
        )

    def _offer_join(self, node: int, record: NodeRecord, membership: Membership) -> None:
        """So that it says who it is, and hears whom the cluster takes it for."""
        directory_id = int(record.folder) if record.folder else None
        bootstrap = self._node_join.bootstrap
        offer = JoinOffer(
            bootstrap.founders,
            bootstrap.directory_ids,
            directory_id,
            self._peer_directory.addresses_of(membership),
        )
        self._member.rpc.send(node, offer)

    # One step.

    def _execute(self, step: NextAction, records: Mapping[int, NodeRecord]) -> None:
        node = step.node
        match step.action:
            case Action.ADD:
                log.warning("node %d comes in", node)
                self._change(Change(Step.ADD_LEARNER, node))
            case Action.PROMOTE:
                self._change(Change(Step.PROMOTE, node))
                log.warning("node %d has caught up and becomes a voter", node)
            case Action.REMOVE:
                self._change(Change(Step.REMOVE, node))
                log.warning("node %d is removed", node)
            case Action.TRANSFER_LEADERSHIP:
                self._transfer_leadership(records)
            case Action.STARTED:
                self._registry.change(node, "start")
            case Action.LEAVES:
                self._registry.change(node, "remove")
            case Action.EMPTIED:
                self._registry.change(node, "emptied")

    def _change(self, change: Change) -> None:
        done: Done = self._changed
        self._group.change_members(change, done)
        self._is_changing = True

    def _changed(self, error: Exception | None) -> None:
        self._is_changing = False
        if error is not None:
            log.info("members were not changed: %r", error)

    def _transfer_leadership(self, records: Mapping[int, NodeRecord]) -> None:
        """To the voter that has most, of those that are there and stay."""
        leadership, live_nodes = self._group.raft.leadership, self._peer_directory.recently_seen()
        if leadership is None:
            return
        able = [
            (progress.match, node)
            for node, progress in leadership.progress.items()
            if node in self._group.raft.membership.voters
            and node in live_nodes
            and (node not in records or records[node].node_state is not NodeState.LEAVING)
        ]
        if able:
            self._member.transfer_leadership(max(able)[1])
