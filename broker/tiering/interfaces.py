"""What tiered storage needs from the node that it runs on."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol, TypeVar
from uuid import UUID

from broker.metadata.topic import TopicView
from broker.peers.ranges import CommitManifest
from storage.cleanup.log import CleanupLog
from storage.tiered.jobs import Bucket, Description, Failure
from txn.store import MetaStore
from wire.errors import KafkaError

T = TypeVar("T")


class Workers(Protocol):
    """Runs blocking jobs off the event loop, and calls `done` on it with the result."""

    def read(self, job: Callable[[Bucket], T], done: Callable[[T | Failure], None]) -> None:
        """Run a job that a client waits for. Several may run at once."""

    def write(self, job: Callable[[Bucket], T], done: Callable[[T | Failure], None]) -> None:
        """Run a background job, which must be picklable. The caller runs one at a time."""


class Engine(Protocol):
    """The local logs and the metadata store."""

    commit: Callable[[CommitManifest], None]
    """Has `records.commit` applied to the metadata store. The request may be lost."""
    controller_store: Callable[[], MetaStore | None]
    """Returns the writable metadata store if this node is the controller."""

    def topic(self, topic_id: UUID) -> TopicView | None: ...

    def describe(self, topic: Any) -> Description: ...

    def led_logs(self, topic: Any) -> Iterable[CleanupLog]:
        """Return the topic's logs that this node leads."""

    def move_local_starts(
        self, topic: Any, offsets: Mapping[int, int], done: Callable[[KafkaError | None], None]
    ) -> None:
        """Raise the local log start offsets, so that all replicas delete their copies of uploaded records."""
