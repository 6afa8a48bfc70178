"""Exceptions of the metadata store. A call that raises one of them leaves the store unchanged."""

from __future__ import annotations


class MetaStoreError(Exception):
    """Base class of all metadata store errors."""


class Conflict(MetaStoreError):
    """A version condition of a batch failed, so the batch was not applied.

    `actual` is the key's current version: `ABSENT` if it has no record, or `WITHIN_BATCH` if an earlier operation
    of the same batch wrote it.
    """

    def __init__(self, key: str, expected: int, actual: int) -> None:
        super().__init__(f"{key}: expected version {expected}, found {actual} (0 is absent)")
        self.key = key
        self.expected = expected
        self.actual = actual


class InvalidOperation(MetaStoreError, ValueError):
    """A key or value is invalid, so the batch was not applied."""


class LimitExceeded(InvalidOperation):
    """A batch, key or value exceeds its limit in `Options`, so the batch was not applied."""


class StoreFailed(MetaStoreError):
    """The store rejects changes because a log write or flush failed or the store is closed.

    Batches that were not yet durable are in doubt until the store is reopened. Reads still work.
    """


class NotLeading(StoreFailed):
    """This node is not the leader, so the batch was not applied. `leader` is the leader's node id, if known."""

    def __init__(self, leader: int | None) -> None:
        where = f"node {leader} leads" if leader is not None else "no leader is known"
        super().__init__(f"this node does not lead the store: {where}")
        self.leader = leader


class TryAgain(StoreFailed):
    """The batch was not applied because too much is uncommitted or a leadership transfer is in progress."""


class OutcomeUnknown(StoreFailed):
    """This node lost leadership before the batch was known to be committed. It may still commit."""


class Diverged(MetaStoreError):
    """A committed batch does not apply to this node's state. The node must stop."""
