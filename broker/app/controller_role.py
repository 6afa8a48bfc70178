"""Runs the controller on this node for as long as the node leads the metadata group."""

from __future__ import annotations

import logging
from functools import partial
from typing import Protocol

from broker.app.cluster_membership import ClusterMembership
from broker.app.environment import Environment
from broker.app.request_router import RequestRouter
from broker.config.broker_settings import BrokerSettings
from broker.controller.controller import Controller
from broker.controller.link import ControllerLink
from broker.replicas.changes import NodeChanges
from broker.replicas.raft.metadata_group import MetadataGroup
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.tiering.service import Tiering
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import completion
from txn.ledger import Charges
from txn.store import MetaStore, StoreFailed

log = logging.getLogger("sealog")


class ControllingNode(Protocol):
    """What `ControllerRole` needs from the `ClusterNode`."""

    rpc: RpcEndpoint
    settings: BrokerSettings
    changes: NodeChanges
    membership: ClusterMembership
    metadata: MetadataGroup
    controller: ControllerLink
    topics: RangeTopics
    view: RangesView
    tiering: Tiering


class ControllerRole:
    """Creates a `Controller` for each term, and routes the requests of clients and peers to it."""

    def __init__(self, env: Environment, node: ControllingNode, router: RequestRouter) -> None:
        self._env = env
        self._node = node
        self._router = router
        self._charges = Charges(router.access.ledger)
        self._tasks: TermTasks | None = None
        """Runs all work of the controller, so that it ends with the term."""

    def begin(self, store: MetaStore, term: int) -> None:
        tasks = self._tasks = TermTasks(self._env.scheduler)
        tasks.spawn(self._start(store, term, tasks))

    async def _start(self, store: MetaStore, term: int, tasks: TermTasks) -> None:
        node = self._node
        # The controller decides by this node's view of the topics and ranges, so that must be complete.
        while not (node.topics.knows_all(store) and store.takes()):
            await node.changes.wait()
        try:
            controller = Controller(
                store,
                term,
                tasks,
                node.settings,
                node.topics,
                node.view,
                tiering=node.tiering,
                charges=self._charges,
                peers=node.membership,
                new_uuid=self._env.new_uuid,
                rpc=node.rpc,
            )
            await completion(partial(store.when_durable, store.lsn))
        except StoreFailed as error:
            log.info("cannot start the controller: %s", error)
            self.end()
            return
        node.controller.local = controller
        self._router.serve_as(controller, node.metadata.begin_confirmation)
        node.changes.wake()
        log.info("node %d is the controller, in epoch %d", self._env.node_id, term)

    def end(self) -> None:
        tasks, self._tasks = self._tasks, None
        if tasks is not None:
            self._node.controller.local = None
            self._router.serve_as(None)
            self._node.membership.directory.extra_addresses = {}
            tasks.end()
            self._charges.close()
            self._charges = Charges(self._charges.ledger)
