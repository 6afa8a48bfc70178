"""Topic metadata, offset look-ups and retries, on blocking connections to a sealog cluster.

Every public call returns or raises within `kafka.default.api.timeout.ms` plus one request timeout per broker tried.
Until then it retries transient failures, such as a broker restart or a leader election.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Self, TypeVar
from uuid import UUID

from pyspark_sealog.client.connection import Connection
from pyspark_sealog.client.partitions import TopicPartition
from pyspark_sealog.client.retry import retry
from pyspark_sealog.client.settings import Address, ClientSettings
from pyspark_sealog.errors import SealogError, UnknownTopicError
from wire.admin import multi_producer as messages
from wire.apis import ApiKey
from wire.client import AuthenticationError
from wire.errors import ErrorCode, KafkaError

_TRANSACTION_COORDINATOR: Final = 1
_BROKER_DEFAULT: Final = -1

T = TypeVar("T")


class TopicInfo(NamedTuple):
    """A topic's id and its number of partitions."""

    topic_id: UUID
    partitions: int


class Cluster:
    """Opens connections on demand and caches partition leaders. Not thread-safe.

    Methods raise SealogError if retries time out or authentication fails, and KafkaError if a broker refuses.
    """

    def __init__(self, settings: ClientSettings) -> None:
        self.settings = settings
        self._connections: dict[Address, Connection] = {}
        self._brokers: dict[int, Address] = {}
        self._leaders: dict[TopicPartition, Address] = {}
        self._failed_at: dict[Address, float] = {}
        """When a call to each broker last failed."""
        self._any_broker: Address | None = None
        """The broker that `any_broker` last returned."""
        self._is_sealog = False

    def close(self) -> None:
        """Close all connections. The next call opens new ones."""
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- topics and offsets

    def topic_names(self) -> list[str]:
        """Return the names of all topics that are not internal."""
        response = self.retry("listing topics", lambda: self._controller_metadata(None))
        return sorted(topic.name for topic in response.topics if not topic.is_internal)

    def describe_topics(self, names: Iterable[str], *, create: bool = False) -> dict[str, TopicInfo]:
        """Describe the topics that exist; the others are absent from the result.

        Args:
            names: The topics to look up.
            create: Ask the broker to create missing topics, if its configuration allows that.
        """
        unique = sorted(set(names))
        if not unique:
            return {}
        return self.retry(f"looking up {', '.join(unique[:5])}", lambda: self._refresh(unique, create=create))

    def create_topic(self, name: str, partitions: int, configs: Mapping[str, str] | None = None) -> None:
        """Create a topic with the broker's default replication factor, unless it exists."""
        topic = {
            "name": name,
            "num_partitions": partitions,
            "replication_factor": _BROKER_DEFAULT,
            "configs": [{"name": key, "value": value} for key, value in (configs or {}).items()],
        }

        def create() -> None:
            result = self.any_broker().call(ApiKey.CREATE_TOPICS, topics=[topic], timeout=30_000).topics[0]
            if result.error_code not in (ErrorCode.none, ErrorCode.topic_already_exists):
                raise KafkaError(result.error_code, result.error_message)

        self.retry(f"creating topic {name!r}", create)

    def list_offsets(self, timestamps: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Look up one offset per partition (ListOffsets).

        Args:
            timestamps: For each partition EARLIEST, LATEST, or a time in milliseconds since the epoch.

        Returns:
            The offsets. An offset is -1 if the partition has no record at or after the given time.

        Raises:
            UnknownTopicError: A partition does not exist.
        """
        return self.retry("listing offsets", lambda: self._list_offsets(timestamps)) if timestamps else {}

    def _list_offsets(self, timestamps: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        self._find_leaders(timestamps)
        by_leader: dict[Address, dict[str, list[dict[str, int]]]] = {}
        for part, timestamp in timestamps.items():
            entry = {"partition_index": part.partition, "timestamp": timestamp}
            by_leader.setdefault(self._leaders[part], {}).setdefault(part.topic, []).append(entry)
        offsets: dict[TopicPartition, int] = {}
        for address, topics in by_leader.items():
            response = self.connection(address).call(
                ApiKey.LIST_OFFSETS,
                replica_id=-1,
                isolation_level=self.settings.isolation_level,
                topics=[{"name": name, "partitions": entries} for name, entries in topics.items()],
            )
            for topic in response.topics:
                for result in topic.partitions:
                    part = TopicPartition(topic.name, result.partition_index)
                    if result.error_code is not ErrorCode.none:
                        raise KafkaError(result.error_code, f"listing offsets of {part}")
                    offsets[part] = result.offset
        return offsets

    def call_multi_producer(self, request: messages.Request) -> messages.Response:
        """Send a request of the multi-producer transaction API. All of them are idempotent, so they are retried."""
        return self.retry(
            f"{type(request).__name__} of batch {request.batch} of sink {request.sink!r}",
            lambda: self.connection(self.coordinator(request.sink)).call_multi_producer(request),
        )

    # -- routing; these methods do not retry, so call them inside `retry`

    def leader(self, part: TopicPartition) -> Address:
        """Return the address of the partition's leader.

        Raises:
            KafkaError: LEADER_NOT_AVAILABLE during an election.
            UnknownTopicError: The partition does not exist.
        """
        self._find_leaders([part])
        return self._leaders[part]

    def _find_leaders(self, parts: Iterable[TopicPartition]) -> None:
        missing = [part for part in parts if part not in self._leaders]
        if not missing:
            return
        topics = self._refresh(sorted({part.topic for part in missing}))
        for part in missing:
            if part.topic not in topics or part.partition >= topics[part.topic].partitions:
                raise UnknownTopicError(f"partition {part} does not exist at {self.settings.servers_text}")
            if part not in self._leaders:
                raise KafkaError(ErrorCode.leader_not_available, f"{part} has no leader")

    def _refresh(self, names: Sequence[str], *, create: bool = False) -> dict[str, TopicInfo]:
        response = self._controller_metadata(names, create=create)
        topics = {}
        for topic in response.topics:
            if topic.error_code is ErrorCode.unknown_topic_or_partition:
                continue
            if topic.error_code is not ErrorCode.none:
                raise KafkaError(topic.error_code, f"topic {topic.name!r}")
            topics[topic.name] = TopicInfo(topic.topic_id, len(topic.partitions))
            for partition in topic.partitions:
                if partition.leader_id in self._brokers:
                    part = TopicPartition(topic.name, partition.partition_index)
                    self._leaders[part] = self._brokers[partition.leader_id]
        return topics

    def _controller_metadata(self, names: Sequence[str] | None, *, create: bool = False) -> Any:
        """Ask the controller. Another node may lag behind, and a topic missing there would look like data loss."""
        controller_id = self._request_metadata(self.any_broker(), []).controller_id
        if controller_id not in self._brokers:
            raise KafkaError(ErrorCode.not_controller, "the cluster has no controller")
        response = self._request_metadata(self.connection(self._brokers[controller_id]), names, create=create)
        if response.controller_id != controller_id:
            raise KafkaError(ErrorCode.not_controller, "the controller has changed")
        return response

    def _request_metadata(
        self, connection: Connection, names: Sequence[str] | None, *, create: bool = False
    ) -> Any:
        response = connection.call(
            ApiKey.METADATA,
            topics=None if names is None else [{"name": name} for name in names],
            allow_auto_topic_creation=create,
        )
        self._brokers = {broker.node_id: (broker.host, broker.port) for broker in response.brokers}
        return response

    def coordinator(self, transactional_id: str) -> Address:
        """Return the address of the coordinator of a transactional id or a sink (FindCoordinator)."""
        response = self.any_broker().call(
            ApiKey.FIND_COORDINATOR, key_type=_TRANSACTION_COORDINATOR, coordinator_keys=[transactional_id]
        )
        found = response.coordinators[0]
        if found.error_code is not ErrorCode.none:
            raise KafkaError(found.error_code, f"finding the coordinator of {transactional_id}")
        return found.host, found.port

    def any_broker(self) -> Connection:
        """Return a connection to some broker, preferring those that have not failed recently.

        Raises:
            OSError: No broker is reachable.
            SealogError: The broker is not sealog.
        """
        known = dict.fromkeys((*self._connections, *self.settings.servers, *self._brokers.values()))
        failures = []
        for address in sorted(known, key=lambda address: self._failed_at.get(address, 0.0)):
            try:
                connection = self.connection(address)
            except OSError as error:
                failures.append(f"{address[0]}:{address[1]}: {error}")
                continue
            self._any_broker = address
            if not self._is_sealog:
                self._check_is_sealog(connection)
            return connection
        raise OSError("; ".join(failures))

    def _check_is_sealog(self, connection: Connection) -> None:
        response = connection.call(ApiKey.API_VERSIONS)
        if all(api.api_key != ApiKey.SEALOG_MULTI_PRODUCER for api in response.api_keys):
            raise SealogError(
                f"the broker at {connection.address} is not sealog: use format('kafka') for Apache Kafka"
            )
        self._is_sealog = True

    def connection(self, address: Address) -> Connection:
        """Return the open connection to a broker, or open one.

        Raises:
            OSError: The broker is unreachable.
        """
        if address not in self._connections:
            try:
                self._connections[address] = Connection(address, self.settings)
            except OSError:
                self._failed_at[address] = time.monotonic()
                raise
        return self._connections[address]

    # -- retries

    def retry(self, action: str, call: Callable[[], T]) -> T:
        """Repeat `call` with exponential backoff until it succeeds or `kafka.default.api.timeout.ms` has passed.

        Args:
            action: Describes the call in the error message.
            call: Must be idempotent. It is repeated after an OSError or a retriable KafkaError.
        """
        settings = self.settings
        return retry(f"{action} at {settings.servers_text}", call, settings.api_timeout_s, self._recover)

    def _recover(self, error: Exception) -> bool:
        if isinstance(error, AuthenticationError):
            raise SealogError(f"authentication failed: {error}") from error
        is_transient = error.retriable if isinstance(error, KafkaError) else isinstance(error, OSError)
        if is_transient:
            self.reset()
        return is_transient

    def reset(self) -> None:
        """Drop all connections and cached leaders after a failure."""
        if self._any_broker is not None:
            # This node may accept connections although it is frozen or cut off, so try another one next.
            self._failed_at[self._any_broker] = time.monotonic()
        self.close()
        self._leaders.clear()
