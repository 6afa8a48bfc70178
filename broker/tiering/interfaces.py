"""What tiered storage needs from the node that it runs on."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeVar
from uuid import UUID

from broker.metadata.topic import TopicView
from broker.peers.ranges import CommitManifest
from raftish.net.rpc import RpcEndpoint
from raftish.tasks import Future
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
        """Run a background job, which must be picklable. Such jobs run one at a time."""


class JobFailed(Exception):
    """A job on the object store failed."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.message)
        self.failure = failure


async def run_job(start: Callable[[Any, Any], None], job: Callable[[Bucket], T]) -> T:
    """Return the result of a job. `start` is `Workers.read` or `Workers.write`. Raises JobFailed."""
    future: Future[T | Failure] = Future()
    start(job, future.set_result)
    result = await future
    if isinstance(result, Failure):
        raise JobFailed(result)
    return result


class Engine(Protocol):
    """The local logs and the metadata store."""

    rpc: RpcEndpoint
    cluster_id: Callable[[], str]
    controller_store: Callable[[], MetaStore | None]
    """Returns the writable metadata store if this node is the controller."""

    def commit(self, request: CommitManifest) -> None:
        """Have `records.commit` applied to the metadata store. The request may be lost."""

    def topic(self, topic_id: UUID) -> TopicView | None: ...

    def describe(self, topic: Any) -> Description: ...

    def led_logs(self, topic: Any) -> Iterable[CleanupLog]:
        """Return the topic's logs that this node leads."""

    def replicas(self, log: Any) -> Sequence[int]:
        """Return the nodes that have a replica of the log's range."""

    def down_nodes(self) -> Collection[int]: ...

    def is_disk_full(self, log: Any) -> bool:
        """Return whether a live replica of the log's range refuses writes for lack of space."""

    def move_local_starts(
        self, topic: Any, offsets: Mapping[int, int], done: Callable[[KafkaError | None], None]
    ) -> None:
        """Raise the local log start offsets, so that all replicas delete their copies of uploaded records."""
