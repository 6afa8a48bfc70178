"""Passes the messages that nodes send to the controller on to it. A node that is not the controller drops them."""

from __future__ import annotations

from collections.abc import Callable

from broker.controller.controller import Controller
from broker.peers.ranges import AdvanceLogStarts, CommitManifest, ReplicaDropped
from broker.peers.shards import ProducerIdBlock, ProducerIdsRequest
from broker.replicas.retention import log_starts
from broker.tiering import records as remote_records
from raftish.net.rpc import Respond, RpcEndpoint


def serve_peer_requests(rpc: RpcEndpoint, current: Callable[[], Controller | None]) -> None:
    """Register the handlers for the life of the node. `current` returns the controller if it runs on this node."""

    def reserve_ids(peer: int, request: ProducerIdsRequest, respond: Respond[ProducerIdBlock]) -> None:
        if (controller := current()) is not None:
            controller.reserve_producer_ids(respond)
        else:
            respond(None)

    def advance_log_starts(peer: int, message: AdvanceLogStarts) -> None:
        if (controller := current()) is not None:
            log_starts.record(
                controller.store,
                message.topic,
                message.topic_id,
                message.offsets,
                local_only=message.local_only,
            )

    def commit_manifest(peer: int, message: CommitManifest) -> None:
        if (controller := current()) is not None:
            remote_records.commit(controller.store, message)

    def replica_dropped(peer: int, message: ReplicaDropped) -> None:
        if (controller := current()) is not None:
            controller.placement.moves.dropped(message.group, peer)

    rpc.serve(ProducerIdsRequest, reserve_ids)
    rpc.on(AdvanceLogStarts, advance_log_starts)
    rpc.on(CommitManifest, commit_manifest)
    rpc.on(ReplicaDropped, replica_dropped)
