"""`sealog seal`: the leader of a range rolls its active segment on all replicas.

The controller first asks the leader which segment is active, then asks it to seal that segment. Because the second
request names the segment, a retry seals nothing more, even at a new leader. A roll is a Raft entry, so every
replica seals the segment at the same position.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from broker.metadata.layout_policy import Arranged
from broker.peers.ranges import SealRequest, SealResponse, SealStatus
from broker.replicas.changes import NodeChanges
from broker.replicas.hosted import HostedReplica
from broker.replicas.manager import ReplicaManager
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from raftish.net.rpc import Respond, Retry, RpcEndpoint, RpcFailed
from raftish.tasks import TaskScope, TimedOut, timeout
from storage.io.clock import Scheduler
from wire.errors import ErrorCode, KafkaError

_RETRY: Final = Retry(first_ms=100, max_ms=200, max_attempts=10)
"""A client waits for these calls, so they must find a new leader soon after its election."""
TIMEOUT_MS: Final = 30_000


class SealHandler:
    """Serves `SealRequest` at the leader of a range."""

    def __init__(
        self, changes: NodeChanges, replica_manager: ReplicaManager, rpc: RpcEndpoint, tasks: TaskScope
    ) -> None:
        self._changes = changes
        self._replica_manager = replica_manager
        rpc.serve(SealRequest, lambda peer, request, respond: tasks.spawn(self._serve(request, respond)))

    async def _serve(self, request: SealRequest, respond: Respond[SealResponse]) -> None:
        hosted = self._replica_manager.hosted.get(request.group)
        respond(await self._seal(hosted, request.segment_id) if hosted is not None else None)

    # fault point: seal.request
    async def _seal(self, hosted: HostedReplica, segment_id: int | None) -> SealResponse | None:
        """Seal the segment and wait until it is sealed. If `segment_id` is None, only report the active segment.

        Returns:
            The response, or None if this node cannot answer now. The controller then retries.
        """
        while (
            hosted.range is not None
            and self._replica_manager.leads(hosted)
            and hosted.range.has_committed_in_term
        ):
            replica = hosted.range.replica
            if replica.is_retiring:
                # The controller must turn to the children of the split or merge, once they exist.
                return SealResponse(SealStatus.RESTART) if hosted.record.retired else None
            if segment_id is None:
                if not replica.tail_has_data:
                    return SealResponse(SealStatus.EMPTY)
                return SealResponse(SealStatus.ACTIVE, replica.active.segment_id)
            if segment_id > replica.active.segment_id:
                return SealResponse(SealStatus.RESTART)
            segment = next((one for one in replica.segments if one.segment_id == segment_id), None)
            if segment is None or segment.state == "SEALED":  # retention may have deleted it already
                return SealResponse(SealStatus.SEALED)
            if segment is replica.active and not replica.roll():
                return None  # The disk is full, for example. Waiting here would outlast the request.
            await self._changes.wait()
        return None


class Seals:
    """The controller's side. `leader_of` returns the leader of a Raft group, or None while none is known."""

    def __init__(
        self,
        topics: RangeTopics,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        leader_of: Callable[[int], int | None],
    ) -> None:
        self._topics = topics
        self._scheduler = scheduler
        self._rpc = rpc
        self._leader_of = leader_of

    async def seal(self, topic: ReplicatedTopic, partition: int) -> Arranged:
        """Seal the active segment of the range that holds `partition`, unless that segment is empty.

        Returns once the segment has its footer at the range's leader.

        Raises:
            KafkaError: UNKNOWN_TOPIC_OR_PARTITION, or REQUEST_TIMED_OUT. After a timeout the leader may still seal it.
        """
        self._topics.partition(topic, partition)
        try:
            changed = await timeout(self._scheduler, TIMEOUT_MS, self._seal(topic, partition))
        except TimedOut:
            message = (
                f"no leader sealed the active segment of {topic.name}-{partition} within {TIMEOUT_MS} ms"
            )
            raise KafkaError(ErrorCode.request_timed_out, message) from None
        return Arranged(topic.spans, changed)

    async def _seal(self, topic: ReplicatedTopic, partition: int) -> bool:
        group, segment_id = topic.group_of(partition), None
        while self._topics.get(topic.name) is topic:
            if group != topic.group_of(partition):
                # A split or merge in the meantime has sealed the old range's segment. Start with the new range.
                group, segment_id = topic.group_of(partition), None
            try:
                response = await self._rpc.call(
                    partial(self._leader_of, group), SealRequest(group, segment_id), _RETRY
                )
            except RpcFailed:
                continue
            if response.status in (SealStatus.SEALED, SealStatus.EMPTY):
                return response.status is SealStatus.SEALED
            segment_id = response.segment_id
        raise KafkaError(ErrorCode.unknown_topic_or_partition, f"topic {topic.name!r} was deleted")
