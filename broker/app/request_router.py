"""Decides where each Kafka request is handled.

The API table says whether a request is answered from the local replicas and view of the cluster, by a coordinator shard
(`broker.api.shard_calls`), or by the controller. Other nodes forward the controller's requests to it.

A starting node forwards Metadata and delays data requests until it has caught up with the metadata. A deposed
controller closes the connections that wait for it instead of returning an error, because its proposals may still
commit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from operator import attrgetter
from typing import Any, Final, Protocol

from broker.api.admin.configs import describe_configs
from broker.api.admin.configs.config_resources import BROKER_RESOURCE
from broker.api.data import metadata
from broker.api.data.delete_records import needs_current_end
from broker.api.forwarding import forward
from broker.api.shard_calls import ShardCalls, ShardKey
from broker.api.table import API_TABLE, HANDLERS, PERMISSIONS, Api, RunsOn
from broker.api.transactions import init_producer_id
from broker.api.waits import MAX_HELD_MS, next_change, result_of, wait_if
from broker.app.environment import Environment
from broker.app.transaction_services import TransactionServices
from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings
from broker.controller.controller import Controller
from broker.coordinator.manager import ShardManager
from broker.coordinator.producer_ids import ProducerIds
from broker.health.monitor import Monitor
from broker.metadata.cluster_view import NO_NODE
from broker.net.call import Call, OpenCalls, Steps, stepwise
from broker.net.fetch_session_cache import FetchSessionCache
from broker.net.gate import Handler
from broker.net.read_ahead import Budget
from broker.net.tenants import Tenants
from broker.queues.dispatcher import Dispatcher
from broker.replicas.retention.log_starts import LogStarts
from broker.replicas.topics import RangeTopics
from broker.replicas.view import RangesView
from broker.security.access import AccessControl
from broker.tiering.service import Tiering
from raftish.tasks import Signal, any_of, sleep
from txn.core.journal import STALL_RETRY_MS
from txn.participant.partition import Partition
from wire.apis import ApiKey

BeginConfirmation = Callable[[], Callable[[Callable[[Exception | None], None]], None]]
"""`MetadataGroup.begin_confirmation`."""

OF_DATA: Final = frozenset(
    {
        ApiKey.PRODUCE,
        ApiKey.FETCH,
        ApiKey.LIST_OFFSETS,
        ApiKey.OFFSET_FOR_LEADER_EPOCH,
        ApiKey.DELETE_RECORDS,
        ApiKey.SHARE_FETCH,
    }
)


class ServingNode(Protocol):
    """What `RequestRouter` needs from the `ClusterNode`."""

    settings: BrokerSettings
    access: AccessControl
    monitor: Monitor
    topics: RangeTopics
    view: RangesView
    log_starts: LogStarts
    tiering: Tiering
    shards: ShardManager
    transactions: TransactionServices
    producer_ids: ProducerIds
    dispatcher: Dispatcher

    def cluster_id(self) -> str: ...


class RequestRouter:
    """The handler table and handler context that the sessions of a node use."""

    def __init__(self, env: Environment, node: ServingNode) -> None:
        self.scheduler = scheduler = env.scheduler
        self.shards = ShardCalls(scheduler, node.shards, node.view)
        self._producer_ids = node.producer_ids
        self.monitor = node.monitor
        self.fetch_sessions = FetchSessionCache(scheduler, node.access.ledger, env.new_uuid)
        self.dispatcher = node.dispatcher
        self.tiering = node.tiering
        self.access = node.access
        self.tenants = Tenants(scheduler, node.access)
        self.settings = node.settings
        self.topics = node.topics
        self.cluster = node.view
        self.log_starts = node.log_starts
        self.participants = node.transactions.participants
        self.read_barrier = node.transactions.read_barrier
        self.read_ahead_budget = Budget(self.config.limits.read_ahead_bytes)
        self.controller: Controller | None = None
        self._begin_confirmation: BeginConfirmation | None = None
        self._relay = env.relay
        self.has_caught_up = False
        self._caught_up = Signal()
        self._cluster_id = node.cluster_id
        self._asked = OpenCalls()
        """The calls given to the local controller."""
        self._of_data: dict[int, Handler] = {key: HANDLERS[key] for key in OF_DATA} | {
            ApiKey.LIST_OFFSETS: self._after_barrier(HANDLERS[ApiKey.LIST_OFFSETS]),
            ApiKey.DELETE_RECORDS: self._after_barrier(HANDLERS[ApiKey.DELETE_RECORDS], needs_current_end),
        }
        self.permissions = PERMISSIONS
        self.handlers: dict[int, Handler] = {
            **{key: self._route(api) for key, api in API_TABLE.items()},
            **{key: self._when_caught_up(handler) for key, handler in self._of_data.items()},
            ApiKey.API_VERSIONS: self._api_versions,
            ApiKey.METADATA: self._metadata,
            ApiKey.INIT_PRODUCER_ID: self._init_producer_id(self._route(API_TABLE[ApiKey.INIT_PRODUCER_ID])),
            ApiKey.DESCRIBE_CONFIGS: self._describe_configs,
        }

    @property
    def config(self) -> BrokerConfig:
        """The effective configuration."""
        return self.settings.current

    @property
    def cluster_id(self) -> str:
        return self._cluster_id()

    def _route(self, api: Api) -> Handler:
        if isinstance(api.runs_on, ShardKey):
            return self.shards.route(api.handler, api.runs_on)
        return api.handler if api.runs_on is RunsOn.ANY_NODE else self._at_the_leader(api.handler)

    # The controller.

    def serve_as(
        self, controller: Controller | None, begin_confirmation: BeginConfirmation | None = None
    ) -> None:
        """Route to this local controller, or forward if None. Disconnects the calls that wait for the previous one."""
        self.controller = controller
        self._begin_confirmation = begin_confirmation
        self._asked.disconnect("another node leads the metadata now")

    def _at_the_leader(self, handler: Handler) -> Handler:
        """Run `handler` on the controller. Other nodes forward the request."""

        def handle(node: Any, call: Call, request: Any) -> None:
            controller = self.controller
            if controller is None:
                forward(self._relay, call, request)
                return
            if not controller.is_active_leader:
                call.hold()  # See `broker.api.waits.pause` for why this is a timer.
                self.scheduler.call_later(STALL_RETRY_MS, call.release, lambda: handle(node, call, request))
                return
            if self._begin_confirmation is not None and call.api_key != ApiKey.METADATA:
                # The handler may answer from memory, which a newer controller may have overtaken. Metadata is exempt,
                # because clients expect it to be stale at times.
                call.confirm_before_answer(self._begin_confirmation())
            handler(controller, call, request)
            if not call.answered:
                self._asked.add(call)

        return handle

    def _after_barrier(
        self, handler: Handler, needs_barrier: Callable[[Partition, Any], bool] | None = None
    ) -> Handler:
        """For ListOffsets and DeleteRecords: a deposed leader would take its old high watermark for the current one.

        The request also waits for a split or merge, during which no log has current offsets.
        """

        def partitions(
            request: Any, only: Callable[[Partition, Any], bool] | None = None
        ) -> Iterator[Partition]:
            return (
                topic.partitions[one.partition_index]
                for wanted in request.topics
                if (topic := self.topics.get(wanted.name)) is not None
                for one in wanted.partitions
                if 0 <= one.partition_index < len(topic.partitions)
                and (only is None or only(topic.partitions[one.partition_index], one))
            )

        @stepwise
        def handle(node: Any, call: Call, request: Any) -> Steps[None]:
            deadline_ms = self.scheduler.monotonic_ms() + MAX_HELD_MS
            while True:
                yield from wait_if(
                    partial(self.cluster.confirm_leadership, partitions(request, needs_barrier))
                )
                if not self._may_hold(deadline_ms) or not any(
                    map(self.cluster.awaits_successor, partitions(request))
                ):
                    break
                yield next_change(self.scheduler, self.cluster, deadline_ms)
            handler(node, call, request)

        return handle

    def _may_hold(self, deadline_ms: int) -> bool:
        """Return whether any split or merge is in progress, and a request may still wait for it."""
        return bool(self.topics.changing) and self.scheduler.monotonic_ms() <= deadline_ms

    # Catching up after a start.

    def on_caught_up(self) -> None:
        """Stop delaying data requests, also on open connections."""
        self.has_caught_up = True
        self.handlers.update(self._of_data)
        self.scheduler.call_soon(self._caught_up.notify)

    def _when_caught_up(self, handler: Handler) -> Handler:
        """Delay a request until this node has caught up. It might otherwise report an existing topic as unknown."""

        @stepwise
        def handle(node: Any, call: Call, request: Any) -> Steps[None]:
            if not self.has_caught_up:
                released = any_of(self._caught_up.wait(), sleep(self.scheduler, MAX_HELD_MS))
                yield from result_of(released.add_done_callback)
            handler(node, call, request)

        return handle

    # Requests whose route depends on their content or on this node's state.

    def _is_cut_off(self, call: Call) -> bool:
        """Disconnect the client and return True if no controller is known.

        Other nodes may have better metadata. A client that is connected only to this node would otherwise keep asking
        it.
        """
        if self.controller is not None or self.cluster.controller() != NO_NODE:
            return False
        call.disconnect("no leader of the metadata is known")
        return True

    def _api_versions(self, node: Any, call: Call, request: Any) -> None:
        if not self._is_cut_off(call):
            HANDLERS[ApiKey.API_VERSIONS](node, call, request)

    def _metadata(self, node: Any, call: Call, request: Any) -> None:
        """Answer locally unless a topic is unknown here. It may be new, or may have to be created."""
        if self._is_cut_off(call):
            return
        knows = self.has_caught_up and all(self._knows(one) for one in request.topics or ())
        if self.controller is None and knows:
            metadata.describe(self, call, request)
        else:
            self._at_the_leader(HANDLERS[ApiKey.METADATA])(node, call, request)

    def _init_producer_id(self, at_the_coordinator: Handler) -> Handler:
        """A producer without a transactional id has no coordinator, so every node serves it."""

        def handle(node: Any, call: Call, request: Any) -> None:
            if request.transactional_id is None:
                init_producer_id.handle_idempotent(self._producer_ids, call, request)
            else:
                at_the_coordinator(node, call, request)

        return handle

    def _describe_configs(self, node: Any, call: Call, request: Any) -> None:
        """Only this node knows its configuration file, so it answers any request that asks for its own settings."""
        own = BROKER_RESOURCE, str(self.config.node_id)
        if own not in map(attrgetter("resource_type", "resource_name"), request.resources):
            self._at_the_leader(HANDLERS[ApiKey.DESCRIBE_CONFIGS])(node, call, request)
        else:
            describe_configs.handle(self, call, request)

    def _knows(self, wanted: Any) -> bool:
        topic_id = getattr(wanted, "topic_id", None)
        if topic_id is not None:
            return self.topics.get_by_id(topic_id) is not None
        return wanted.name is not None and self.topics.get(wanted.name) is not None
