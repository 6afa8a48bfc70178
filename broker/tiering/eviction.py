"""Local retention: has a range's replicas delete their copies of uploaded records.

The leader first asks the replicas to read the manifest from their own store. Nodes with different stores, such
as a directory that they do not share, would otherwise leave the uploader's store with the only copy.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from typing import Final

from broker.metadata.topic import TopicView
from broker.peers.ranges import CheckManifestRequest
from broker.peers.transactions import Ack, Refused
from broker.tiering.interfaces import Engine, JobFailed, Workers
from broker.tiering.records import RemoteRecord
from raftish.net.rpc import Respond, Retry, RpcFailed
from raftish.tasks import completion, gather
from storage.cleanup.log import CleanupLog
from storage.tiered import jobs
from storage.tiered.jobs import Failure
from wire.errors import ErrorCode, KafkaError

logger = logging.getLogger("sealog")

_RETRY: Final = Retry(first_ms=500, max_ms=2_000, max_attempts=4)


class Eviction:
    """Both sides of the check: the leader's, and that of each replica."""

    def __init__(self, engine: Engine, workers: Workers) -> None:
        self._engine = engine
        self._workers = workers
        engine.rpc.serve(CheckManifestRequest, self._on_check)

    async def evict(
        self, topic: TopicView, log: CleanupLog, record: RemoteRecord, starts: Mapping[int, int]
    ) -> None:
        """Try to raise the local log start offsets, if a majority of the replicas and all live ones can read `record`.

        Raises:
            JobFailed: A replica cannot read the manifest.
        """
        replicas, down = self._engine.replicas(log), self._engine.down_nodes()
        live = [node for node in replicas if node not in down]
        if 2 * len(live) <= len(replicas):
            return
        try:
            await gather(self._check(node, record) for node in live)
            await completion(partial(self._engine.move_local_starts, topic, starts))
        except (KafkaError, RpcFailed) as error:
            logger.info("%s: local retention will be retried: %s", log.directory, error)

    async def _check(self, node: int, record: RemoteRecord) -> None:
        request = CheckManifestRequest(record.directory, record.manifest)
        response = await self._engine.rpc.call(node, request, _RETRY)
        if isinstance(response, Refused):
            message = (
                f"uploaded records stay on the disks, because node {node} cannot read them; all nodes must share "
                f"one store ({response.message})"
            )
            raise JobFailed(Failure(message))

    def _on_check(self, peer: int, request: CheckManifestRequest, respond: Respond[Ack | Refused]) -> None:
        def checked(failure: Failure | None) -> None:
            respond(Ack() if failure is None else Refused(ErrorCode.kafka_storage_error, failure.message))

        self._workers.read(partial(jobs.check_readable, request.directory, request.manifest), checked)
