"""Messages of the SEALOG_RESTORE API, which rebuilds topics from the cluster's object store.

See docs/operations/backup.md.
"""

from __future__ import annotations

from typing import Annotated, Literal
from uuid import UUID

from msgspec import Meta, Struct

from wire.admin.layouts import Name
from wire.admin.private_answer import Answer


class _Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op"):
    pass


class ListBackups(_Request, frozen=True, kw_only=True, tag="list"):
    """Ask for the topics that have objects in the store and are not marked as deleted."""


class Restore(_Request, frozen=True, kw_only=True, tag="restore"):
    """Create a topic that continues its remote log. Repeating the request is harmless.

    Attributes:
        dry_run: Check and describe the restore, and change nothing.
        replication_factor: -1 keeps the topic's own if it was replicated and the cluster has enough nodes, and
            otherwise selects the cluster's default.
        config: Topic settings that replace the stored ones.
    """

    topic: Name
    topic_id: UUID
    dry_run: bool = False
    replication_factor: Annotated[int, Meta(ge=-1, lt=1 << 15)] = -1
    config: Annotated[dict[str, str], Meta(max_length=1_000)] = {}


Request = ListBackups | Restore


class StoredTopic(Struct, frozen=True, kw_only=True):
    topic: str
    topic_id: UUID


class PartitionBackup(Struct, frozen=True, kw_only=True):
    """The store holds offsets `start` to `end`, exclusive.

    Attributes:
        high_watermark: What the partition's leader reported at `observed_ms`. The offsets from `end` up to it were
            never uploaded. Nothing is known about later writes.
    """

    partition: int
    start: int
    end: int
    size_bytes: int
    high_watermark: int
    observed_ms: int


class Backup(Struct, frozen=True, kw_only=True):
    """A topic as cluster `cluster_id` last described it, at `written_ms`."""

    cluster_id: str
    written_ms: int
    config: dict[str, str]
    partitions: tuple[PartitionBackup, ...]


State = Literal["restorable", "restored", "present", "name_taken", "no_backup"]


class Response(Answer, frozen=True, kw_only=True):
    """The response to every SEALOG_RESTORE request.

    Attributes:
        url: The cluster's object store.
        topics: Set for `ListBackups`.
        state: The result of `Restore`. "restorable" answers a dry run. "present" means that the cluster already has
            the topic, and "name_taken" that it has another one with this name. "no_backup" means that the store has
            no manifest of a tiered topic with this id, or that this cluster has deleted the topic.
        backup: What was or would be restored. For "present", what an earlier request restored, if any.
        notices: Warnings for the operator.
    """

    url: str = ""
    topics: tuple[StoredTopic, ...] = ()
    state: State = "no_backup"
    backup: Backup | None = None
    replication_factor: int = 0
    notices: tuple[str, ...] = ()
