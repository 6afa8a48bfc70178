"""What the cluster metadata says about backups and restores. The backups themselves are listed in the object store."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from txn import keys
from txn.store import MetaStore, Put
from wire.admin.backups import BackupInfo

SOURCE_FIELD: Final = "restored_from"
"""The field of a `/topic/` record that holds `Restored.source`."""
RESTORING_FIELD: Final = "restoring"
"""The field of a `/topic/` record that lists the partitions which a restore has yet to open to clients."""
FORMER_IDS_FIELD: Final = "former_ids"
"""The field of a `/topic/` record that holds `Restored.former_ids`."""
REBUILDS_FIELD: Final = "rebuilds"
"""The field of a `/topic/` record that counts how often restored partitions were opened."""


class BackupRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The `/backup` record."""

    is_running: bool = False
    """A backup may need objects of tiered storage that no published backup lists, so none is deleted."""
    committed: BackupInfo | None = None
    """The running backup, once it is complete. The controller that finds it here must publish it."""
    last: BackupInfo | None = None
    """The newest published backup."""
    failure: str = ""
    """Why the last attempt failed."""
    restored: str = ""
    """The backup from which this cluster has got its users, ACLs, quotas and sinks."""

    @classmethod
    def stored(cls, store: MetaStore) -> BackupRecord:
        record = store.get(keys.BACKUP)
        return msgspec.convert(record.value, cls) if record is not None else cls()

    def put(self) -> Put:
        return Put(keys.BACKUP, msgspec.to_builtins(self))


class Restored(NamedTuple):
    """What distinguishes the creation of a restored topic from that of a new one.

    Attributes:
        source: The id of the backup, which is empty for tiered storage, and the topic's old id in hexadecimal.
        start_offsets: The offset at which each partition's log begins.
        owners: How many partitions are charged to each owner, even above its share.
        former_ids: The topic's ids in earlier clusters, latest first. Only the restore of a whole cluster sets them,
            because they tell a sink that the topic has its last batch.
    """

    source: tuple[str, str]
    start_offsets: Sequence[int]
    owners: Mapping[str, int]
    former_ids: Sequence[UUID]

    def topic_fields(self) -> dict[str, Any]:
        """Return what to add to the new `/topic/` record."""
        return {
            SOURCE_FIELD: list(self.source),
            RESTORING_FIELD: list(range(len(self.start_offsets))),
            FORMER_IDS_FIELD: [one.bytes for one in self.former_ids],
            "owners": dict(self.owners),
        }


def history_of(store: MetaStore, topic: str) -> int:
    """Return a number that grows whenever offsets of the topic may be given to other records."""
    recoveries, record = store.get(keys.RECOVERIES), store.get(keys.topic(topic))
    rebuilds: int = record.value.get(REBUILDS_FIELD, 0) if record is not None else 0
    return (len(recoveries.value) << 32 if recoveries is not None else 0) + rebuilds
