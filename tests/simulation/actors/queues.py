"""Share consumers. They take jobs from the topic "in", and exactly-once workers write their results to "out"."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from broker.config import group_settings as settings
from broker.config.topic_settings import DEAD_LETTERS_ENABLE
from tests.simulation.actors.actor import OK, PADDING, Actor, create_topic, decode, fetch_fields
from tests.simulation.actors.progress import CREATED
from tests.simulation.actors.transactions import Failed, Instance, Transactor
from tests.simulation.engine.final import list_offset
from tests.simulation.engine.network import Gone
from tests.simulation.engine.plan import ENDLESS_TIMEOUT_MS
from tests.simulation.history.history_events import Accepted, Delivered, Drained, Listed
from tests.support.raw.share import (
    ACCEPT,
    REJECT,
    RELEASE,
    ack_list,
    deliveries,
    group_settings,
    share_topics,
)
from wire.apis import ApiKey
from wire.errors import ErrorCode

JOBS, RESULTS = "in", "out"
LOCK_MS = 1_000
DRAIN_MS = 20_000


class ShareSession:
    """A member that fetches one partition, on a connection of its own. Its methods raise Gone."""

    def __init__(self, actor: Actor, member_id: str, partition: int) -> None:
        self.partition = partition
        self._actor = actor
        self._group = actor.options["group"]
        self._member = {"group_id": self._group, "member_id": member_id}
        self._link = actor.new_link()
        self._epoch = 0

    async def fetch(self) -> dict[int, str]:
        """Return the acquired jobs by offset."""
        actor = self._actor
        if not self._epoch:
            await self._link.ask(
                ApiKey.SHARE_GROUP_HEARTBEAT, 1, **self._member, subscribed_topic_names=[JOBS]
            )
            metadata = await self._link.ask(ApiKey.METADATA, 12, topics=[{"name": JOBS}])
            self._topic_id = metadata.topics[0].topic_id
        begun, superseded = len(actor.world.events), self._may_have_deposed_leader()
        limits = {
            "max_records": actor.random.choice((1, 3, 20)),
            "share_acquire_mode": actor.random.randrange(2),
        }
        jobs = {}
        for part in await self._ask(ApiKey.SHARE_FETCH, {}, max_wait=40, **limits):
            for one in deliveries(part):
                jobs[one.offset] = value = (one.value or b"").partition(PADDING)[0].decode()
                actor.note(Delivered(self._group, value, begun, superseded))
                actor.world.count("jobs delivered" if one.attempt == 1 else "jobs delivered again")
        return jobs

    async def acknowledge(self, types: dict[int, int]) -> bool:
        (part,) = await self._ask(ApiKey.SHARE_ACKNOWLEDGE, types)
        return part.error_code is OK

    async def _ask(self, key: ApiKey, types: dict[int, int], **fields: Any) -> list[Any]:
        epoch, self._epoch = self._epoch, 0
        fields |= {
            "share_session_epoch": epoch,
            "topics": share_topics(self._topic_id, types, self.partition),
        }
        try:
            connection = await self._link.to_leader(JOBS, self.partition)
            answer = await connection.ask(key, 2, timeout_ms=1_000, **self._member, **fields)
            parts = [part for topic in answer.responses for part in topic.partitions]
            if any(one.error_code not in (OK, ErrorCode.invalid_record_state) for one in (answer, *parts)):
                raise Gone("refused")
        except Gone:
            self._link.forget_leaders()
            raise
        self._epoch = epoch + 1
        return parts

    def _may_have_deposed_leader(self) -> bool:
        """Return False if all nodes are up and agree on the term of the group's shard. For the checker only."""
        terms = set()
        for machine in self._actor.world.cluster_nodes():
            member = machine.member if machine.up else None
            if member is None or not member.has_started or not member.topics.shard_groups:
                return True
            number = member.topics.shard_groups[member.shards.number_of(self._group)]
            if group := member.host.groups.get(number):
                terms.add((number, group.raft.term))
        return len(terms) > 1


class QueueWorker(Transactor):
    """Processes jobs in transactions if the option `exactly_once` is set, and otherwise just acknowledges them.

    It also rejects jobs, outlasts its locks, aborts, and ignores conflicts. The one with the option `owns` sets the
    queue up, and drains it at the end.
    """

    async def prepare(self) -> None:
        self._sessions: dict[tuple[int, int], ShareSession] = {}
        self._letters = f"dlq.{self.options['group']}"
        if not self.options["owns"]:
            return
        while await create_topic(self, self._letters, 1, {DEAD_LETTERS_ENABLE.name: "true"}) not in CREATED:
            await self.pause(50)
        values = {
            settings.EXACTLY_ONCE: self.options["exactly_once"],
            settings.ISOLATION_LEVEL: "read_committed",
            settings.AUTO_OFFSET_RESET: "earliest",
            settings.LOCK_DURATION: LOCK_MS,
            settings.DELIVERY_COUNT_LIMIT: self.random.choice((2, 5, 100)),
            settings.DEAD_LETTER_TOPIC: self._letters,
            settings.COPY_RECORDS: True,
        }
        fields = group_settings(self.options["group"], values)
        answer = await self.persist(lambda: self.ask(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, **fields))
        assert answer.responses[0].error_code is OK, answer

    async def transaction(self, instance: Instance, number: int) -> bool:
        key = instance.number, self.random.randrange(self.world.partitions[JOBS])
        if key not in self._sessions:
            self._sessions[key] = ShareSession(self, f"{self.name}-{key[0]}-{key[1]}", key[1])
        session, goes_on = self._sessions[key], True
        with suppress(Gone):
            jobs = await session.fetch()
            types = {offset: self.random.choices((ACCEPT, RELEASE, REJECT), (20, 1, 1))[0] for offset in jobs}
            if jobs and not self.over and self.random.random() < 0.08:
                await self.pause(1.5 * LOCK_MS)
            accepted = {offset: jobs[offset] for offset in jobs if types[offset] is ACCEPT}
            if accepted and self.options["exactly_once"]:
                self._next = session.partition, accepted
                goes_on = await super().transaction(instance, number)
            # As in the implicit mode, the jobs of an aborted transaction are accepted too (Q7).
            if jobs and await session.acknowledge(types) and not self.options["exactly_once"]:
                self.note(Accepted(self.options["group"], tuple(accepted.values())))
        return goes_on

    async def body(self, instance: Instance, number: int) -> None:
        (partition, jobs), group = self._next, self.options["group"]
        results = [(None, f"{self.name}.{number}<{value}") for value in jobs.values()]
        await instance.write(number, RESULTS, {partition: results})
        await instance.add_group(group)
        is_conflict = False
        try:
            await instance.commit_offsets(group, {(JOBS, partition): ack_list(jobs)})
        except Failed as refused:
            # The checker takes every refused commit of a transaction with an endless timeout for a violation.
            if refused.code is not ErrorCode.illegal_generation or instance.timeout_ms == ENDLESS_TIMEOUT_MS:
                raise
            self.world.count("conflicts ignored")
            is_conflict = True
        self.note(Listed(self.name, number, group, tuple(jobs.values()), is_conflict))
        await self.pause(5 if self.over else 20)

    async def finish(self) -> None:
        if not self.options["owns"]:
            return
        deadline_ms, instance = self.world.loop.time_ms + DRAIN_MS, None
        while (
            any(one.lag for one in await self.persist(self._progress))
            and self.world.loop.time_ms < deadline_ms
        ):
            if instance is None:
                instance = self._new_instance()
                await instance.init()
            self.transactions += 1
            if not await self.transaction(instance, self.transactions):
                instance = None
        await self._new_instance().init()
        progress, letters = await self.persist(self._progress), await self.persist(self._read_letters)
        self.world.count("dead letters", len(letters))
        starts = {(JOBS, one.partition_index): one.start_offset for one in progress}
        backlog = sum(abs(one.lag) for one in progress)
        self.note(Drained(self.options["group"], self.options["exactly_once"], starts, backlog, letters))

    async def _progress(self) -> Any:
        topics = [{"topic_name": JOBS, "partitions": list(range(self.world.partitions[JOBS]))}]
        groups = [{"group_id": self.options["group"], "topics": topics}]
        (group,) = (await self.ask(ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS, 1, groups=groups)).groups
        if group.error_code is not OK:
            raise Gone("the shard is loading")
        return group.topics[0].partitions

    async def _read_letters(self) -> tuple[str, ...]:
        end = await list_offset(self, self._letters, 0, committed=False, at=-1)
        position, letters = 0, []
        while position != end.offset:
            fields = fetch_fields(
                self._letters, {0: position}, committed=True, max_wait_ms=100, max_bytes=1 << 20
            )
            part = (await self.ask(ApiKey.FETCH, 11, **fields)).responses[0].partitions[0]
            if not part.records:
                raise Gone("the letters are held back")
            found, position = decode(part.records, position)
            letters += [value for _, value in found]
        return tuple(letters)
