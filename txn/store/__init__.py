"""The metadata store: an ordered, durable map from path-like keys to small records.

The package is a self-contained library and does not interpret its records. See docs/design.md, "Metadata store".

    store                   `MetaStore`, the public interface
    core                    operations, the in-memory state, watches; no I/O
    journal                 the interface that makes batches durable
    replicated, leading     `Replicated`: one node's copy of a store that has its own Raft group
"""

from txn.store.core.errors import (
    Conflict,
    Diverged,
    InvalidOperation,
    LimitExceeded,
    MetaStoreError,
    NotLeading,
    OutcomeUnknown,
    StoreFailed,
    TryAgain,
)
from txn.store.core.ops import (
    ABSENT,
    ANY,
    WITHIN_BATCH,
    Applied,
    Delete,
    Op,
    Put,
    Record,
    Value,
)
from txn.store.core.schema import Options
from txn.store.core.watches import Change, Entry, Event, Snapshot, Watch
from txn.store.replicated import Replicated
from txn.store.store import MetaStore

__all__ = [
    "ABSENT",
    "ANY",
    "WITHIN_BATCH",
    "Applied",
    "Change",
    "Conflict",
    "Delete",
    "Diverged",
    "Entry",
    "Event",
    "InvalidOperation",
    "LimitExceeded",
    "MetaStore",
    "MetaStoreError",
    "NotLeading",
    "Op",
    "Options",
    "OutcomeUnknown",
    "Put",
    "Record",
    "Replicated",
    "Snapshot",
    "StoreFailed",
    "TryAgain",
    "Value",
    "Watch",
]
