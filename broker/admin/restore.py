"""Plans and runs the restore of topics from the object store (SealogRestore). See docs/operations/backup.md."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Literal
from uuid import UUID

from msgspec import Struct
from msgspec.structs import replace

from wire.admin import restore as messages
from wire.apis import ApiKey
from wire.client.routing import Client
from wire.errors import KafkaError

State = messages.State | Literal["superseded", "failed"]
"""In addition to the broker's states: a later topic in the store has the same name, or the broker refused."""


class TopicRestore(Struct, frozen=True, kw_only=True):
    """The plan or the result for one topic in the store."""

    topic: str
    topic_id: UUID
    state: State
    backup: messages.Backup | None = None
    replication_factor: int = 0
    notices: tuple[str, ...] = ()

    @property
    def offsets_not_uploaded(self) -> int:
        """The number of offsets that are known to have existed beyond the last upload."""
        partitions = self.backup.partitions if self.backup is not None else ()
        return sum(max(one.high_watermark - one.end, 0) for one in partitions)


Progress = Callable[[TopicRestore], None]


class Restorer:
    """Restores topics with the same options. A refusal affects only its topic, and becomes the state "failed".

    All methods raise `Unavailable` if the cluster cannot be reached. They are safe to repeat.
    """

    def __init__(self, client: Client, replication_factor: int, config: Mapping[str, str]) -> None:
        self._client = client
        self._replication_factor = replication_factor
        self._config = dict(config)

    async def list_backups(self) -> messages.Response:
        """Return the store's URL and its topics. Raises KafkaError."""
        return await self._ask(messages.ListBackups())

    async def plan(self, topics: Sequence[messages.StoredTopic], progress: Progress) -> list[TopicRestore]:
        """Describe what a restore would do. Of several topics with one name, only the latest is restorable."""
        plans = []
        for one in topics:
            plans.append(await self._restore(one.topic, one.topic_id, dry_run=True))
            progress(plans[-1])
        latest: dict[str, TopicRestore] = {}
        for plan in sorted(plans, key=_precedence):
            if plan.state != "no_backup":
                latest[plan.topic] = plan
        return [
            replace(plan, state="superseded", notices=())
            if plan.state in ("restorable", "name_taken") and latest[plan.topic] is not plan
            else plan
            for plan in plans
        ]

    async def restore(self, plans: Sequence[TopicRestore], progress: Progress) -> list[TopicRestore]:
        """Restore the restorable topics, and return `plans` with their results in place."""
        results = list(plans)
        for index, plan in enumerate(plans):
            if plan.state == "restorable":
                results[index] = await self._restore(plan.topic, plan.topic_id, dry_run=False)
                progress(results[index])
        return results

    async def _restore(self, topic: str, topic_id: UUID, *, dry_run: bool) -> TopicRestore:
        request = messages.Restore(
            topic=topic,
            topic_id=topic_id,
            dry_run=dry_run,
            replication_factor=self._replication_factor,
            config=self._config,
        )
        try:
            response = await self._ask(request)
        except KafkaError as error:
            return TopicRestore(topic=topic, topic_id=topic_id, state="failed", notices=(str(error),))
        return TopicRestore(
            topic=topic,
            topic_id=topic_id,
            state=response.state,
            backup=response.backup,
            replication_factor=response.replication_factor,
            notices=response.notices,
        )

    async def _ask(self, request: messages.Request) -> messages.Response:
        response: messages.Response = await self._client.ask_controller(ApiKey.SEALOG_RESTORE, request)
        return response


def _precedence(plan: TopicRestore) -> tuple[int, int]:
    """Order topics with the same name, so that the one that should keep the name comes last."""
    if plan.state == "failed":
        return 2, 0  # It may be the latest, so an older one must not take its name.
    if plan.backup is None:
        return 0, 0  # It was created on this cluster, which does not make the others obsolete.
    return 1 + (plan.state == "present"), plan.backup.written_ms
