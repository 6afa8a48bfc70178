"""What a handler may use of the node that runs it.

A handler gets the `Controller`, a `CoordinatorShard` or a `NodeContext`, as `broker.api.table` says.
"""

from __future__ import annotations

from typing import Protocol

from broker.api.shard_calls import ShardCalls
from broker.config.broker_config import BrokerConfig
from broker.config.broker_settings import BrokerSettings
from broker.controller.controller import Controller
from broker.health.monitor import Monitor
from broker.net.fetch_session_cache import FetchSessionCache
from broker.net.read_ahead import Budget
from broker.net.tenants import Tenants
from broker.queues.dispatcher import Dispatcher
from broker.replicas.retention.log_starts import LogStarts
from broker.replicas.topics import RangeTopics
from broker.replicas.transactions.participants import RangeParticipants
from broker.replicas.transactions.read_barrier import ReadBarrier
from broker.replicas.view import RangesView
from broker.security.access import AccessControl
from broker.tiering.service import Tiering
from storage.io.clock import Scheduler


class NodeContext(Protocol):
    """The node that received the request. It describes `RequestRouter`, which is in a higher layer."""

    settings: BrokerSettings
    scheduler: Scheduler
    cluster: RangesView
    topics: RangeTopics
    shards: ShardCalls
    participants: RangeParticipants
    log_starts: LogStarts
    read_barrier: ReadBarrier
    read_ahead_budget: Budget
    fetch_sessions: FetchSessionCache
    dispatcher: Dispatcher
    tiering: Tiering
    access: AccessControl
    tenants: Tenants
    monitor: Monitor

    @property
    def config(self) -> BrokerConfig:
        """The settings in force, dynamic changes included."""
        ...

    @property
    def cluster_id(self) -> str: ...


NodeOrController = NodeContext | Controller
"""For handlers that answer from the settings and the view of the cluster, which both have."""
