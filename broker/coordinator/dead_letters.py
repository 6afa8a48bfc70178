"""Writes the dead letters of a shard's share groups (KIP-1191), each exactly once.

The shard acts as a transactional producer: one transaction writes the letters and acknowledges their records. Its
transactional id begins with the group id and `#`, so the shard also coordinates it.
"""

from __future__ import annotations

import logging
from functools import partial
from itertools import islice
from typing import Final

from broker.config import topic_settings
from broker.config.group_settings import (
    AUTHORS,
    DEAD_LETTER_ID_SUFFIX,
    DEAD_LETTER_TOPIC,
    TOPIC_AUTHOR,
    author_of,
)
from broker.coordinator.offset_participant import OffsetParticipant
from broker.coordinator.services import NodeServices
from broker.coordinator.sink_offsets import result_future
from broker.peers.queues import CopyRecordsRequest, RecordCopy, WriteDeadLettersRequest
from broker.queues.shard_queues import Queue, ShardQueues
from broker.queues.share_partition import State, Status
from broker.replicas.raft.term_tasks import TermTasks
from broker.replicas.topics import ReplicatedTopic
from raftish.tasks import completion, next_iteration, sleep
from txn.coordinator.coordinator import Coordinator
from txn.core.identities import InitRequest
from txn.store import StoreFailed
from txn.transaction import Identity
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BATCH_HEADER_SIZE, TRANSACTIONAL_BIT
from wire.records.encoding import Record, build_batch

log = logging.getLogger("sealog")

TIMEOUT_MS: Final = 30_000
LETTERS_PER_TRANSACTION: Final = 200
MAX_BATCH_BYTES: Final = 4 << 20
"""A batch travels in one message between nodes."""
FIRST_RETRY_MS: Final = 100
MAX_RETRY_MS: Final = 5_000

_CAUSES: Final = {
    State.REJECTED: "Offset rejected by client.",
    State.EXHAUSTED: "Offset delivery count exceeded the threshold.",
}
"""Kafka's texts."""

Archiving = list[tuple[int, Status]]


def reserved_id() -> KafkaError:
    """Return the error for a client that would fence the broker's producer, or commit half of its transaction."""
    return KafkaError(
        ErrorCode.invalid_request, f"transactional ids that end with {DEAD_LETTER_ID_SUFFIX} are reserved"
    )


class DeadLetters:
    """Runs one task for each share group that has archiving records. It retries until they are written."""

    def __init__(
        self,
        coordinator: Coordinator,
        participant: OffsetParticipant,
        queues: ShardQueues,
        scheduler: TermTasks,
        services: NodeServices,
    ) -> None:
        self._coordinator = coordinator
        self._participant = participant
        self._queues = queues
        self._scheduler = scheduler
        self._services = services
        self._running: set[str] = set()

    def start(self, group_id: str, owner: str) -> None:
        """Start the group's task unless it runs. Its transactions count towards the limits of `owner`."""
        if group_id not in self._running:
            self._running.add(group_id)
            self._scheduler.spawn(self._run(group_id, owner))

    async def _run(self, group_id: str, owner: str) -> None:
        await next_iteration(self._scheduler)
        delay_ms = FIRST_RETRY_MS
        while waiting := [
            one for one in self._queues.of(group_id).values() if next(one.records.archiving(), None)
        ]:
            group, problem = self._queues.groups[group_id], ""
            for queue in waiting:
                try:
                    await self._write_some(queue, owner)
                except KafkaError as error:
                    problem = error.message or error.code.name
                except StoreFailed:
                    return  # The term is ending.
                await next_iteration(self._scheduler)
            if problem and problem != group.dead_letter_error:
                log.warning(
                    "share group %r cannot write dead letters, and keeps trying: %s", group_id, problem
                )
            group.dead_letter_error = problem
            if problem:
                await sleep(self._scheduler, delay_ms)
            delay_ms = min(2 * delay_ms, MAX_RETRY_MS) if problem else FIRST_RETRY_MS
        if group_id in self._queues.groups:
            self._queues.groups[group_id].dead_letter_error = ""
        self._running.discard(group_id)

    async def _write_some(self, queue: Queue, owner: str) -> None:
        """Commit the dead letters of the queue's first archiving records. Raises KafkaError."""
        services, coordinator, group_id = self._services, self._coordinator, queue.group_id
        settings, name = services.settings.share(group_id), group_id + DEAD_LETTER_ID_SUFFIX
        topic = None
        if settings.dead_letter_topic:
            stored = services.settings.groups[group_id]
            if settings.copies_records:
                for author in AUTHORS:
                    self._check_may_copy(queue, *author_of(stored, author))
            topic = await self._topic(settings.dead_letter_topic, author_of(stored, TOPIC_AUTHOR)[0])
        # This also ends the transaction of a failed attempt or of an earlier leader (T7).
        timeout_ms = min(TIMEOUT_MS, coordinator.ids.max_timeout_ms)
        identity: Identity = await result_future(
            partial(coordinator.ids.init_producer, InitRequest(name, timeout_ms, owner=owner))
        )
        archiving = self._archiving(queue)
        if not archiving:
            await sleep(self._scheduler, FIRST_RETRY_MS)  # The outcome of that transaction is on its way.
            return
        if topic is None:
            queue.records.discard_archiving()
            self._queues.save(queue)
            return
        batch, archiving = await self._batch(
            queue, archiving, topic, identity, copies=settings.copies_records
        )
        target = topic.id, queue.partition[1] % len(topic.partitions)
        await services.queue_logs.call(target, WriteDeadLettersRequest(target, name, batch))
        producer = identity.producer_id, identity.epoch
        await completion(partial(self._participant.join, name, producer, group_id, implicit=True))
        writer = self._participant.writer(producer, group_id)
        if writer is None or not set(archiving).issubset(self._archiving(queue, limit=None)):
            raise KafkaError(
                ErrorCode.invalid_txn_state, "the transaction was aborted, or the queue was reset"
            )
        self._queues.hold_spans(writer.key, queue, [(offset, offset + 1) for offset, _ in archiving])
        await result_future(partial(coordinator.end, name, *producer, True, bump=True))

    def _archiving(self, queue: Queue, limit: int | None = LETTERS_PER_TRANSACTION) -> Archiving:
        if self._queues.of(queue.group_id).get(queue.partition) is not queue:
            return []
        return list(islice((one for one in queue.records.archiving() if one[1].transaction is None), limit))

    def _check_may_copy(self, queue: Queue, author: str, host: str) -> None:
        """Without this check, AlterConfigs on a group would give access to the records of all its topics."""
        source = self._services.topics.get_by_id(queue.partition[0])
        if source is None:
            raise KafkaError(ErrorCode.unknown_topic_id, "a topic of the queue was deleted")
        if not self._services.may_read(author, host, source.name):
            raise KafkaError(
                ErrorCode.topic_authorization_failed,
                f"{author or 'an anonymous client'} has configured the dead letters, and may not read "
                f"{source.name!r}; grant Read, or set {DEAD_LETTER_TOPIC} again as a user who has it",
            )

    async def _topic(self, name: str, author: str) -> ReplicatedTopic:
        config, enable = self._services.settings.current, topic_settings.DEAD_LETTERS_ENABLE
        if (
            config.errors_deadletterqueue_auto_create_topics_enable
            and self._services.topics.get(name) is None
        ):
            await self._services.queue_logs.create_dead_letter_topic(name, author)
            await self._services.metadata_barrier.catch_up()
        topic = self._services.topics.get(name)
        if topic is None:
            reason = f"does not exist; create it with {enable.name}=true"
        elif not enable.of(topic.config, config):
            reason = f"needs the setting {enable.name}=true"
        else:
            return topic
        raise KafkaError(ErrorCode.invalid_config, f"the dead-letter topic {name!r} {reason}")

    async def _batch(
        self, queue: Queue, archiving: Archiving, topic: ReplicatedTopic, identity: Identity, *, copies: bool
    ) -> tuple[bytes, Archiving]:
        """Return a batch with as many of the letters as `topic` takes, and the records that it covers."""
        max_bytes = min(topic.rules.max_message_bytes, MAX_BATCH_BYTES)
        originals: list[RecordCopy | None] = [None] * len(archiving)
        if copies:
            longest = self._letter(queue, topic, archiving[-1][0], Status(State.EXHAUSTED, 1 << 15), None)
            room = max_bytes - BATCH_HEADER_SIZE - len(build_batch([longest]))
            request = CopyRecordsRequest(queue.partition, [offset for offset, _ in archiving], room)
            originals = (await self._services.queue_logs.call(queue.partition, request)).copies
        letters = [
            self._letter(queue, topic, *one, original)
            for one, original in zip(archiving, originals, strict=False)
        ]
        while True:
            batch = build_batch(
                letters,
                attributes=TRANSACTIONAL_BIT,
                producer_id=identity.producer_id,
                producer_epoch=identity.epoch,
                base_sequence=0,
            )
            if len(batch) <= max_bytes or len(letters) <= 1:
                return batch, archiving[: len(letters)]
            del letters[len(letters) // 2 :]

    def _letter(
        self, queue: Queue, topic: ReplicatedTopic, offset: int, status: Status, original: RecordCopy | None
    ) -> Record:
        source = self._services.topics.get_by_id(queue.partition[0])
        context = {
            "topic": source.name if source else queue.partition[0],
            "partition": queue.partition[1],
            "offset": offset,
            "group": queue.group_id,
            "delivery.count": status.deliveries,
            "message": _CAUSES[status.state],
        }
        key, value, own = original or RecordCopy(None, None, [])
        if key is None and topic.rules.keyed:
            key = "{topic}-{partition}-{offset}".format_map(context).encode()
        headers = [(name.decode("utf-8", "surrogateescape"), content) for name, content in own]
        headers += [(f"__dlq.errors.{name}", str(content).encode()) for name, content in context.items()]
        return Record(key, value, headers, self._scheduler.now_ms())
