"""The connector's use of the routing client: its `kafka.*` options, its look-ups and its errors.

Every public call returns or raises within `kafka.default.api.timeout.ms` plus one request timeout per broker tried.
Until then it retries transient failures, such as a broker restart or a leader election.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from typing import Any, NamedTuple, Self, TypeVar
from uuid import UUID

import numpy as np

from pyspark_sealog.client.settings import READ_COMMITTED, ClientSettings
from pyspark_sealog.errors import SealogError, UnknownTopicError, timed_out
from wire.addresses import split_address
from wire.admin import multi_producer as messages
from wire.admin.snapshots import TakeSnapshot, TopicSnapshot
from wire.apis import ApiKey
from wire.client import AuthenticationError, Connection, blocking
from wire.client.metadata import TopicPartition, UnknownPartition
from wire.errors import ErrorCode, KafkaError

T = TypeVar("T")


class TopicInfo(NamedTuple):
    """A topic's id and its number of partitions."""

    topic_id: UUID
    partitions: int


class Cluster:
    """Opens connections on demand. Not thread-safe.

    Methods raise SealogError if retries time out or authentication fails, and KafkaError if a broker refuses.

    Attributes:
        client: For the operations that are passed to `retry` and `try_once`.
        transport: Has the connections, for pipelined Produce and Fetch requests.
    """

    def __init__(self, settings: ClientSettings) -> None:
        self.settings = settings
        self.transport = blocking.BlockingTransport(self._connect)
        self.client = blocking.BlockingClient(
            self.transport, settings.servers, client_id=settings.client_id, retry_s=settings.api_timeout_s
        )
        self._is_sealog = False

    def _connect(self, address: str) -> Connection:
        connection = Connection(
            *split_address(address),
            security=self.settings.security,
            timeout_s=self.settings.request_timeout_s,
            client_id=self.settings.client_id,
            allocate=lambda size_bytes: np.empty(size_bytes, dtype=np.uint8).data,  # Not filled with zeros.
        )
        try:
            if not self._is_sealog:
                apis = connection.call(ApiKey.API_VERSIONS, 0).api_keys
                if all(api.api_key != ApiKey.SEALOG_MULTI_PRODUCER for api in apis):
                    raise SealogError(
                        f"the broker at {address} is not sealog: use format('kafka') for Apache Kafka"
                    )
                self._is_sealog = True
        except BaseException:
            connection.close()
            raise
        return connection

    def close(self) -> None:
        """Close all connections. The next call opens new ones."""
        self.transport.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def topic_names(self) -> list[str]:
        """Return the names of all topics that are not internal."""
        metadata = self.retry("listing topics", lambda: self.client.controller_metadata(None))
        return sorted(name for name, topic in metadata.topics.items() if not topic.is_internal)

    def describe_topics(self, names: Iterable[str], *, create: bool = False) -> dict[str, TopicInfo]:
        """Describe the topics that exist; the others are absent from the result.

        Args:
            names: The topics to look up.
            create: Ask the broker to create missing topics, if its configuration allows that.
        """
        unique = sorted(set(names))

        async def describe() -> dict[str, TopicInfo]:
            metadata = await self.client.controller_metadata(unique, create=create)
            return {
                name: TopicInfo(topic.topic_id, len(metadata.partitions(name)))
                for name, topic in metadata.topics.items()
                if topic.error_code is not ErrorCode.unknown_topic_or_partition
            }

        return self.retry(f"looking up {', '.join(unique[:5])}", describe) if unique else {}

    def create_topic(self, name: str, partitions: int, configs: Mapping[str, str] | None = None) -> None:
        """Create a topic with the broker's default replication factor, unless it exists."""
        try:
            self.retry(
                f"creating topic {name!r}",
                lambda: self.client.create_topic(name, partitions, settings=configs),
            )
        except KafkaError as error:
            if error.code is not ErrorCode.topic_already_exists:
                raise

    def list_offsets(self, timestamps: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Like `Client.list_offsets`. Raises UnknownTopicError if a partition does not exist."""
        committed = self.settings.isolation_level == READ_COMMITTED
        return self.retry(
            "listing offsets", lambda: self.client.list_offsets(timestamps, read_committed=committed)
        )

    def take_snapshot(self, topics: Iterable[str]) -> list[TopicSnapshot]:
        """Name the whole transactions that these topics hold now. See docs/concepts/snapshots.md."""
        request = TakeSnapshot(topics=tuple(sorted(set(topics))))
        if not request.topics:
            return []
        return list(
            self._run("taking a snapshot", self.client.ask_controller(ApiKey.SEALOG_SNAPSHOT, request)).topics
        )

    def call_multi_producer(self, request: messages.Request) -> messages.Response:
        """Send a request of the multi-producer transaction API. All of them are idempotent, so they are retried."""
        action = f"{type(request).__name__} of batch {request.batch} of sink {request.sink!r}"
        return self._run(action, self.client.ask_sink(request))

    def retry(self, action: str, operation: Callable[[], Awaitable[T]]) -> T:
        """Repeat an idempotent operation until it succeeds. `action` describes it in the error message."""
        return self._run(action, self.client.retrying(operation))

    def try_once(self, operation: Coroutine[Any, Any, T]) -> T | None:
        """Send a request ahead of time. Returns None if that fails; the caller then sends it inside `retry`."""
        try:
            return blocking.run(operation)
        except (OSError, KafkaError, AuthenticationError):
            self.client.reset()
            return None

    def _run(self, action: str, operation: Coroutine[Any, Any, T]) -> T:
        servers = self.settings.servers_text
        try:
            return blocking.run(operation)
        except AuthenticationError as error:
            raise SealogError(f"authentication failed: {error}") from error
        except UnknownPartition as error:
            raise UnknownTopicError(f"{error.message} at {servers}") from error
        except (OSError, KafkaError) as error:
            if self.client.is_transient(error):
                raise timed_out(f"{action} at {servers}", self.settings.api_timeout_s, error) from error
            raise
