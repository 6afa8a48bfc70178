"""Fills a restored range: its leader reads the source and appends the batches, and Raft replicates them as usual.

A partition's end offset says how far the work has come, so any later leader can continue it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from broker.backup.operations import StoreJobs
from broker.peers.backups import FillRangeRequest, RangeFilled, Working
from broker.replicas.retention.cleanup_log import ReplicaLog
from broker.snapshots.calls import unavailable
from broker.tiering import planning
from broker.tiering.service import Tiering
from raftish.tasks import completion, sleep
from storage.io.clock import Scheduler
from storage.tiered import replay
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import parse_header

COMMIT_BYTES: Final = 1 << 20
COMMIT_BATCHES: Final = 1_000
"""The leader waits for a commit after this many bytes or batches, which also lets other requests run."""
MAX_BACKLOG_SEGMENTS: Final = 2
"""A tiered topic may be larger than the disks, so it is filled no faster than it is uploaded."""
BACKLOG_CHECK_MS: Final = 200


class RangeFill:
    """Fills one range for as long as this node leads it."""

    def __init__(
        self, request: FillRangeRequest, log: ReplicaLog, tiering: Tiering, scheduler: Scheduler
    ) -> None:
        self._source = request.source
        self._log = log
        self._tiering = tiering
        self._scheduler = scheduler
        self._store = StoreJobs(tiering.workers, is_own=request.is_own)
        self._spans = {
            number: span for number, span in self._source.spans.items() if number in log.partition_numbers()
        }

    async def run(self, report: Callable[[Working], None]) -> RangeFilled:
        """Return when all records are committed. Raises KafkaError."""
        for backup in await self._store.read(replay.ranges_of, self._source):
            excluded = {one.partition: one.excluded for one in backup.partitions}
            for piece in backup.pieces:
                for number in sorted(piece.spans.keys() & self._spans.keys()):
                    while (offset := self._end(number)) < piece.spans[number][1]:
                        await self._await_uploads()
                        left_out = excluded.get(number, ())
                        batches = await self._store.read(replay.read_batches, piece, number, offset, left_out)
                        await self._append(number, batches)
                        report(
                            Working(
                                sum(max(0, self._end(one) - span[0]) for one, span in self._spans.items())
                            )
                        )
        for number, (_, end) in self._spans.items():
            await self._append(number, replay.empty_batches(self._end(number), end))
        if any(self._log.partition(number).high_watermark < end for number, (_, end) in self._spans.items()):
            raise self._interrupted()
        return RangeFilled({number: self._end(number) for number in self._spans})

    def _end(self, number: int) -> int:
        return self._log.partition(number).end_offset

    def _interrupted(self) -> KafkaError:
        return unavailable(
            f"{self._log.hosted.record.name} has a new leader, or was split, merged or deleted"
        )

    async def _await_uploads(self) -> None:
        log = self._log
        while log.is_open and log.leads and log.owner.rules.uploads:
            record = self._tiering.catalog.records.get(log.topic_id)
            backlog_bytes = planning.backlog_bytes(log, record) if record is not None else 0
            if backlog_bytes <= MAX_BACKLOG_SEGMENTS * log.owner.rules.segment_bytes:
                return
            if failure := self._tiering.uploader.failures.get(log.topic):
                raise KafkaError(ErrorCode.kafka_storage_error, f"{log.topic} cannot be uploaded: {failure}")
            await sleep(self._scheduler, BACKLOG_CHECK_MS)

    async def _append(self, number: int, batches: Iterable[bytes]) -> None:
        replica, queued_bytes = self._log.replica, 0
        for count, batch in enumerate(batches, 1):
            header, config = parse_header(batch), replica.config
            if number not in self._log.owner.restoring or header.base_offset != self._end(number):
                raise self._interrupted()
            if len(batch) > config.max_batch_bytes:
                # `max.message.bytes` was lowered after the batch was written.
                replica.config = replace(config, max_batch_bytes=len(batch))
            try:
                replica.append(number, header, batch)
            finally:
                replica.config = config
            queued_bytes += len(batch)
            if queued_bytes >= COMMIT_BYTES or count % COMMIT_BATCHES == 0:
                await completion(replica.when_all_committed)
                queued_bytes = 0
        await completion(replica.when_all_committed)
