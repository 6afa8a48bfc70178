"""Connects the share groups in a node's shards to the partition leaders of all nodes. See docs/internals/queues.md."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from broker.coordinator.manager import ShardManager
from broker.coordinator.services import NodeServices
from broker.coordinator.shard import CoordinatorShard
from broker.peers.queues import (
    Acknowledged,
    AcknowledgeRequest,
    AcquireRequest,
    CopyRecordsRequest,
    Grants,
    LogSpansRequest,
    ReleaseRequest,
    WriteDeadLettersRequest,
)
from broker.peers.transactions import Ack
from broker.queues.dispatcher import Dispatcher
from broker.queues.logs import LogServer
from broker.snapshots.calls import random_id, serve
from raftish.net.envelope import PeerMessage
from raftish.net.rpc import Respond
from raftish.tasks import TaskScope
from wire.errors import ErrorCode

ShardRequest = AcquireRequest | AcknowledgeRequest | ReleaseRequest


def serve_queues(
    services: NodeServices, shards: ShardManager, logs: LogServer, tasks: TaskScope
) -> Dispatcher:
    """Register the handlers of both sides, and return the node's dispatcher."""
    rpc = services.rpc
    serve(rpc, tasks, LogSpansRequest, logs.spans)
    serve(rpc, tasks, CopyRecordsRequest, logs.copy)
    serve(rpc, tasks, WriteDeadLettersRequest, logs.write)
    at_shard: Callable[[int, Any, Respond[Any]], None] = partial(_at_shard, shards)
    for request_type in (AcquireRequest, AcknowledgeRequest, ReleaseRequest):
        rpc.serve(request_type, at_shard)
    return Dispatcher(
        rpc, logs, services.ledger, services.cluster.coordinator, partial(random_id, services.new_uuid)
    )


def _at_shard(shards: ShardManager, peer: int, request: ShardRequest, respond: Respond[PeerMessage]) -> None:
    shard = shards.find(shards.number_of(request.group_id))
    if isinstance(shard, ErrorCode) or not shard.is_active_leader:
        respond(None)
        return
    response, lsn = _apply(shard, peer, request)
    if lsn <= shard.store.durable_lsn:
        respond(response)
    else:
        shard.store.when_durable(lsn, lambda error: respond(None if error else response))


def _apply(shard: CoordinatorShard, peer: int, request: ShardRequest) -> tuple[PeerMessage, int]:
    """Return the response, and the lsn that must be durable before it is sent."""
    if isinstance(request, AcquireRequest):
        grants, lsn = shard.queues.acquire(peer, request)
        return Grants(grants), lsn
    if isinstance(request, AcknowledgeRequest):
        errors, lsn = shard.queues.acknowledge(request)
        return Acknowledged(errors), lsn
    shard.queues.release(request)
    return Ack(), 0
