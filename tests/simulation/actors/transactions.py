"""Transactional producers. Each transactional id has successive instances, some of which continue as zombies."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Mapping
from itertools import count
from typing import Any

from tests.simulation.actors.actor import OK, Actor, batch_of, produce_fields
from tests.simulation.engine.network import Gone
from tests.simulation.engine.plan import ENDLESS_TIMEOUT_MS
from tests.simulation.history import Begun, EndCalled, Ended, Fenced, OffsetsSent, Placed, Refused, Sent
from wire.apis import ApiKey
from wire.errors import ErrorCode

RETRIES = 4
CLUSTER_RETRIES = 30
"""Enough to outlast an election."""
AGAIN = (ErrorCode.concurrent_transactions, ErrorCode.coordinator_load_in_progress)
UNAVAILABLE = (ErrorCode.coordinator_not_available, ErrorCode.not_coordinator)
"""Retriable errors that say nothing about the outcome. A single broker returns them after a disk error."""
ABORTABLE = (ErrorCode.transaction_abortable, ErrorCode.invalid_producer_id_mapping)
"""EndTxn errors on which librdkafka and the Java client abort. The second is for versions that lack the first."""
FENCED = (ErrorCode.producer_fenced, ErrorCode.invalid_producer_epoch)
Records = Mapping[int, Iterable[tuple[str | None, str]]]
"""Per partition, (key, value)."""


class Failed(Exception):
    """A transactional request was rejected, so the transaction can only abort."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code = code


class Instance:
    """One producer of a transactional id, from its InitProducerId on. `v2`: transactions v2 (KIP-890)."""

    def __init__(self, actor: Actor, name: str, number: int, *, v2: bool, timeout_ms: int) -> None:
        self.actor = actor
        self.name = name
        self.number = number
        self.v2 = v2
        self.timeout_ms = timeout_ms
        self.link = actor.new_link()
        self._tries = CLUSTER_RETRIES if actor.world.is_cluster else RETRIES
        self.producer_id = -1
        self.epoch = -1
        self.order = -1
        self.history_name = name
        """The producer name in the history. Members of a multi-producer transaction use the name of their sink."""
        self.has_committed = False
        self._sequences: dict[tuple[str, int], int] = {}
        self._added: set[tuple[str, int]] = set()
        self._failed = False
        self._number: int | None = None

    async def init(self) -> None:
        """Retry InitProducerId until it succeeds, which fences all earlier instances."""
        for attempt in count(1):
            try:
                answer = await self.link.ask(
                    ApiKey.INIT_PRODUCER_ID,
                    4,
                    transactional_id=self.name,
                    transaction_timeout=self.timeout_ms,
                    producer_id=-1,
                    producer_epoch=-1,
                )
            except Gone:
                await self.actor.pause(min(40 * attempt, 400))
                continue
            if answer.error_code is OK:
                break
            await self.actor.pause(40)
        self.producer_id, self.epoch = answer.producer_id, answer.producer_epoch
        # Order instances as the broker does, because two of them may initialize concurrently.
        self.order = self.producer_id * (1 << 16) + self.epoch
        self.actor.note(Fenced(self.name, self.order))

    def begin(self, number: int) -> None:
        durable = self.timeout_ms == ENDLESS_TIMEOUT_MS
        self.actor.note(Begun(self.history_name, number, self.order, durable))
        self._number = number
        self._begin()

    def _note_refusal(self, code: ErrorCode) -> None:
        # Members of a multi-producer transaction have no number: their sink decides, and may abort them.
        if self._number is not None:
            self.actor.note(Refused(self.history_name, self._number, code.name, code in FENCED))

    def _begin(self) -> None:
        self._added.clear()
        self._failed = False

    async def _again(self, key: int, version: int, **fields: Any) -> Any:
        """Retry a request until a response arrives. Raises Gone when the retries run out."""
        for left in reversed(range(self._tries)):
            try:
                return await self.link.ask(key, version, **fields)
            except Gone:
                if not left:
                    raise
                await self.actor.pause(30)
        raise Gone

    async def write(self, number: int, topic: str, records: Records) -> None:
        """One produce request. Raises Failed, Gone."""
        if not self.v2:
            await self._add(topic, records)
        data: dict[int, bytes] = {}
        values: dict[int, list[str]] = {}
        for partition, parts in records.items():
            parts = list(parts)
            values[partition] = [value for _, value in parts]
            for key, value in parts:
                source = value.partition("<")[2] or None
                self.actor.note(
                    Sent(self.history_name, number, topic, partition, value, key, source, self.producer_id)
                )
            sequence = self._sequences.get((topic, partition), 0)
            self._sequences[topic, partition] = sequence + len(parts)
            data[partition] = batch_of(
                [(key, self.actor.padded(value)) for key, value in parts],
                self.actor.process.now_ms(),
                producer_id=self.producer_id,
                epoch=self.epoch,
                sequence=sequence,
                transactional=True,
            )
        answer = await self._again(
            ApiKey.PRODUCE,
            12 if self.v2 else 11,
            **produce_fields(topic, data, transactional_id=self.name),
        )
        refused: ErrorCode | None = None
        for part in answer.responses[0].partition_responses:
            if part.error_code is OK:
                for at, value in enumerate(values[part.index]):
                    if part.base_offset >= 0:
                        self.actor.note(Placed(value, part.base_offset + at))
            elif part.error_code is not ErrorCode.duplicate_sequence_number:
                refused = part.error_code
                if refused in (*FENCED, *ABORTABLE, ErrorCode.out_of_order_sequence_number):
                    self._note_refusal(refused)
        if refused is not None:
            self._failed = True
            raise Failed(refused)

    async def _add(self, topic: str, partitions: Iterable[int]) -> None:
        new = [partition for partition in partitions if (topic, partition) not in self._added]
        if not new:
            return
        answer = await self._again(
            ApiKey.ADD_PARTITIONS_TO_TXN,
            3,
            v3_and_below_transactional_id=self.name,
            v3_and_below_producer_id=self.producer_id,
            v3_and_below_producer_epoch=self.epoch,
            v3_and_below_topics=({"name": topic, "partitions": tuple(new)},),
        )
        for result in answer.results_by_topic_v3_and_below[0].results_by_partition:
            if result.partition_error_code is not OK:
                self._failed = True
                raise Failed(result.partition_error_code)
        self._added.update((topic, partition) for partition in new)

    async def send_offsets(
        self,
        number: int,
        group: str,
        offsets: Mapping[tuple[str, int], tuple[int, int]],
        *,
        generation: int = -1,
        member: str = "",
    ) -> None:
        """`offsets`: (start, offset) per partition. Raises Failed, Gone."""
        await self.add_group(group)
        for (topic, partition), (start, offset) in offsets.items():
            self.actor.note(OffsetsSent(self.history_name, number, group, topic, partition, offset, start))
        await self.commit_offsets(
            group, {at: (offset, "") for at, (_, offset) in offsets.items()}, generation, member
        )

    async def add_group(self, group: str) -> None:
        if not self.v2:
            added = await self._again(
                ApiKey.ADD_OFFSETS_TO_TXN,
                3,
                transactional_id=self.name,
                producer_id=self.producer_id,
                producer_epoch=self.epoch,
                group_id=group,
            )
            if added.error_code is not OK:
                self._failed = True
                raise Failed(added.error_code)

    async def commit_offsets(
        self,
        group: str,
        offsets: Mapping[tuple[str, int], tuple[int, str]],
        generation: int = -1,
        member: str = "",
    ) -> None:
        """Send TxnOffsetCommit with (offset, metadata) per partition. Raises Failed, Gone."""
        answer = await self._again(
            ApiKey.TXN_OFFSET_COMMIT,
            5 if self.v2 else 3,
            transactional_id=self.name,
            group_id=group,
            producer_id=self.producer_id,
            producer_epoch=self.epoch,
            generation_id=generation,
            member_id=member,
            group_instance_id=None,
            topics=tuple(
                {
                    "name": topic,
                    "partitions": (
                        {
                            "partition_index": partition,
                            "committed_offset": offset,
                            "committed_leader_epoch": -1,
                            "committed_metadata": metadata,
                        },
                    ),
                }
                for (topic, partition), (offset, metadata) in offsets.items()
            ),
        )
        for topic in answer.topics:
            for part in topic.partitions:
                if part.error_code is not OK:
                    self._failed = True
                    raise Failed(part.error_code)

    async def end(self, number: int, *, commit: bool) -> bool:
        """Send EndTxn and record the outcome. Return whether this instance can continue."""
        self.actor.note(EndCalled(self.history_name, number, commit))
        outcome = await self.end_quietly(commit=commit)
        self.actor.note(
            Ended(self.history_name, number, commit, "failed" if outcome == "abortable" else outcome)
        )
        if outcome == "abortable" and commit:
            # An abortable error means that the transaction did not commit, even if an earlier response was lost.
            self.actor.world.count("commits refused")
            return await self.end(number, commit=False)
        if outcome == "acked":
            self.has_committed |= commit
            self.actor.world.count("transactions committed" if commit else "transactions aborted")
        # In transactions v1 a failed write leaves a gap in the sequence numbers, so the client needs a new epoch.
        return outcome == "acked" and (self.v2 or not self._failed)

    async def end_quietly(self, *, commit: bool) -> Any:
        """Send EndTxn without recording its outcome. Return "acked", "abortable", "failed" or "unknown"."""
        unanswered = False
        for _ in range(self._tries):
            try:
                answer = await self.link.ask(
                    ApiKey.END_TXN,
                    5 if self.v2 else 3,
                    transactional_id=self.name,
                    producer_id=self.producer_id,
                    producer_epoch=self.epoch,
                    committed=commit,
                )
            except Gone:
                unanswered = True
                await self.actor.pause(30)
                continue
            code = answer.error_code
            if code is OK:
                if self.v2:
                    self.producer_id, self.epoch = answer.producer_id, answer.producer_epoch
                    self._sequences.clear()
                return "acked"
            if code in AGAIN:
                continue
            if commit and code not in UNAVAILABLE:
                self._note_refusal(code)
            if code in ABORTABLE:
                return "abortable"
            if unanswered or code in UNAVAILABLE:
                return "unknown"
            return "failed"
        return "unknown"


class Transactor(Actor):
    """Runs the instances of one transactional id, which may overlap. Subclasses implement `body`."""

    living = 0
    instances = 0
    transactions = 0

    async def run(self) -> None:
        self._live()
        while self.living:
            await self.process.sleep(10)
        # Fence the last instance, so that no transaction is open during the final checks.
        await self._new_instance().init()

    def _live(self) -> None:
        self.living += 1
        self.process.spawn(self._life())

    def _new_instance(self) -> Instance:
        self.instances += 1
        return Instance(
            self,
            self.name,
            self.instances,
            v2=self.options.get("v2", True),
            timeout_ms=self.options.get("timeout_ms", 60_000),
        )

    async def _life(self) -> None:
        """Run instances in turn until the run ends, or until one fails after it was replaced."""
        number = 0
        while not self.over and number in (0, self.instances):
            instance = self._new_instance()
            number = instance.number
            await instance.init()
            self.started(instance)
            while not self.over:
                self.transactions += 1
                if not await self.transaction(instance, self.transactions):
                    break
                await self.pause(self.options.get("every_ms", 30))
        self.living -= 1

    def started(self, instance: Instance) -> None:
        """Hook that is called after `instance` is initialized."""

    def maybe_replaced(self) -> None:
        """Occasionally start another instance, which turns the current one into a zombie."""
        if not self.over and self.random.random() < self.options.get("zombies", 0.02):
            self.world.count("zombies")
            self._live()

    async def transaction(self, instance: Instance, number: int) -> bool:
        """Run one transaction, and return whether the instance can continue."""
        instance.begin(number)
        try:
            await self.body(instance, number)
        except Gone:
            return False
        except Failed as refused:
            self.world.count(f"refused: {refused.code.name}")
            await instance.end(number, commit=False)
            return False
        self.maybe_replaced()
        if self.random.random() < 0.03:
            await self.pause(400)
        return await instance.end(number, commit=self.random.random() < 0.75)

    @abstractmethod
    async def body(self, instance: Instance, number: int) -> None: ...


class Writer(Transactor):
    """Writes records to several partitions that others write to as well."""

    count = 0

    async def body(self, instance: Instance, number: int) -> None:
        topic = self.options["topic"]
        for _ in range(self.random.choice((1, 2, 2, 4))):
            partitions = range(self.world.partitions[topic])
            chosen = self.random.sample(partitions, min(len(partitions), self.random.choice((1, 1, 2))))
            await instance.write(
                number,
                topic,
                {
                    partition: [self._record() for _ in range(self.random.choice((1, 1, 3)))]
                    for partition in chosen
                },
            )
            self.maybe_replaced()
            await self.pause(self.options.get("think_ms", 5))

    def _record(self) -> tuple[str | None, str]:
        self.count += 1
        key = f"{self.name}-k{self.random.randrange(3)}" if self.options.get("keyed") else None
        return key, f"{self.name}.{self.count}"
