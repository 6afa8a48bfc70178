"""The metadata store: an ordered, durable map from path-like keys to small records.

The package is a self-contained library and does not interpret its records. See docs/design.md, "Metadata store".

    store                   `MetaStore`, the public interface
    ops, schema, errors     operations, declarations and exceptions
    state, indexes, view    the in-memory state, built on sorted_set; no I/O
    watches, settled        change notifications
    waiters                 durability callbacks
    frames, files           the on-disk format
    log, snapshot,          the write-ahead log and snapshots of a local store
    snapshot_file
    loading, recovery       reading and repairing the files at startup
    journal                 the durability interface: a local log or a Raft group
    replicated, leading,    `Replicated`: one node's copy of a Raft-replicated store
    uncommitted,
    replicated_snapshots
"""

from txn.store.core.errors import (
    BatchLost,
    Conflict,
    CorruptStore,
    Diverged,
    InvalidOperation,
    LimitExceeded,
    MetaStoreError,
    NotLeading,
    OutcomeUnknown,
    StoreFailed,
    TryAgain,
    UnknownFormat,
)
from txn.store.core.ops import (
    ABSENT,
    ANY,
    WITHIN_BATCH,
    Applied,
    Check,
    Delete,
    Op,
    Put,
    PutSequential,
    Record,
    Value,
)
from txn.store.core.schema import IndexKey, IndexSpec, Options, Schema
from txn.store.core.watches import Change, Entry, Event, Snapshot, Watch
from txn.store.loading import TornTail
from txn.store.recovery import RecoveryReport
from txn.store.replicated import Replicated
from txn.store.store import MetaStore, Stats

__all__ = [
    "ABSENT",
    "ANY",
    "WITHIN_BATCH",
    "Applied",
    "BatchLost",
    "Change",
    "Check",
    "Conflict",
    "CorruptStore",
    "Delete",
    "Diverged",
    "Entry",
    "Event",
    "IndexKey",
    "IndexSpec",
    "InvalidOperation",
    "LimitExceeded",
    "MetaStore",
    "MetaStoreError",
    "NotLeading",
    "Op",
    "Options",
    "OutcomeUnknown",
    "Put",
    "PutSequential",
    "Record",
    "RecoveryReport",
    "Replicated",
    "Schema",
    "Snapshot",
    "Stats",
    "StoreFailed",
    "TornTail",
    "TryAgain",
    "UnknownFormat",
    "Value",
    "Watch",
]
