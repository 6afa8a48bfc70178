"""Messages of the SEALOG_BACKUP API, which creates, lists, verifies, deletes and restores backups.

See docs/operations/backup.md.
"""

from __future__ import annotations

from typing import Annotated, Literal
from uuid import UUID

from msgspec import Meta, Struct

from wire.admin.layouts import Name
from wire.admin.private_answer import Answer

BackupId = Annotated[str, Meta(max_length=100)]


class _Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op"):
    pass


class ListBackups(_Request, frozen=True, kw_only=True, tag="list"):
    """Ask for the complete backups in the store, including those of other clusters."""


class Operation(_Request, frozen=True, kw_only=True):
    """A request that may take long. The client repeats it, with the same random `token`, while it gets `progress`.

    The operation goes on without the client. A new controller starts it again when the request is repeated.
    """

    token: UUID


class CreateBackup(Operation, frozen=True, kw_only=True, tag="create"):
    """Back up the cluster. With `full`, reuse no object of earlier backups."""

    full: bool = False


class VerifyBackup(Operation, frozen=True, kw_only=True, tag="verify"):
    """Read all objects of a backup, by default the newest, and check their checksums."""

    backup: BackupId = ""


class DeleteBackup(Operation, frozen=True, kw_only=True, tag="delete"):
    """Delete one of this cluster's backups, and the objects that only it needs."""

    backup: Annotated[str, Meta(min_length=1, max_length=100)]


class Restore(Operation, frozen=True, kw_only=True, tag="restore"):
    """Restore topics and their consumer offsets, or without `topics` everything. Repeating it continues the work.

    Attributes:
        backup: By default the newest one that has `topics`. If there is none, tiered storage is the source.
        from_tiered: Restore what tiered storage has uploaded, instead of a backup.
        topics: Names, or topic ids in hexadecimal.
        new_name: For a single topic.
        lost_ranges: Rebuild the ranges of the existing `topics` that have lost all their replicas.
        dry_run: Check and describe the restore, and change nothing.
        replication_factor: -1 keeps a topic's own if it was replicated and the cluster has enough nodes, and
            otherwise selects the cluster's default.
        config: Topic settings that replace the stored ones.
    """

    backup: BackupId = ""
    from_tiered: bool = False
    topics: Annotated[tuple[Name, ...], Meta(max_length=10_000)] = ()
    new_name: Name | None = None
    lost_ranges: bool = False
    dry_run: bool = False
    replication_factor: Annotated[int, Meta(ge=-1, lt=1 << 15)] = -1
    config: Annotated[dict[str, str], Meta(max_length=1_000)] = {}


Request = ListBackups | CreateBackup | VerifyBackup | DeleteBackup | Restore


class BackupInfo(Struct, frozen=True, kw_only=True):
    """A complete backup. It holds everything that was acknowledged before `started_ms`.

    Attributes:
        id: Begins with the start time, so ids sort by age.
        uploaded_bytes: What it added to the store. The rest is shared with earlier backups and tiered storage.
        problem: Why its description cannot be read.
    """

    id: str
    cluster_id: str
    started_ms: int = 0
    finished_ms: int = 0
    topics: int = 0
    groups: int = 0
    size_bytes: int = 0
    uploaded_bytes: int = 0
    problem: str = ""


class Progress(Struct, frozen=True):
    """What an operation is doing, and how many of `total` units it has finished. `total` is 0 without a measure."""

    step: str
    done: int = 0
    total: int = 0


class TopicRestore(Struct, frozen=True, kw_only=True):
    """The plan or the result for one topic.

    Attributes:
        state: "restorable" answers a dry run. "present" means that the cluster has the topic already.
        spans: By partition: the start offset and the end offset of what is restored.
    """

    topic: str
    state: Literal["restorable", "restored", "present"]
    spans: dict[int, tuple[int, int]]
    size_bytes: int
    replication_factor: int


class Response(Answer, frozen=True, kw_only=True):
    """The response to every SEALOG_BACKUP request.

    Attributes:
        progress: Set while an `Operation` runs. The other fields come with its last response.
        backups: All backups, oldest first, or the one that the operation has worked on.
        cluster_id: With a list, the id of the cluster that answers.
        notices: Warnings for the operator, such as the offsets that a restore lacks.
    """

    progress: Progress | None = None
    backups: tuple[BackupInfo, ...] = ()
    cluster_id: str = ""
    topics: tuple[TopicRestore, ...] = ()
    notices: tuple[str, ...] = ()
