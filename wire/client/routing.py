"""Sends requests to the right node of a cluster: any node, a partition's leader, or a coordinator."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol, TypeVar

from wire import codec
from wire.admin import multi_producer, private_api
from wire.apis import ApiKey
from wire.client.backoff import Backoff
from wire.client.connection import Connection
from wire.client.metadata import Metadata, TopicPartition, UnknownPartition, address_of, by_topic
from wire.errors import ErrorCode, KafkaError

T = TypeVar("T")

VERSIONS: Final[Mapping[int, int]] = {
    ApiKey.PRODUCE: 12,
    ApiKey.FETCH: 12,
    ApiKey.LIST_OFFSETS: 11,
    ApiKey.METADATA: 12,
    ApiKey.OFFSET_COMMIT: 8,
    ApiKey.OFFSET_FETCH: 8,
    ApiKey.FIND_COORDINATOR: 4,
    ApiKey.DESCRIBE_GROUPS: 5,
    ApiKey.LIST_GROUPS: 5,
    ApiKey.API_VERSIONS: 0,
    ApiKey.CREATE_TOPICS: 7,
    ApiKey.DELETE_TOPICS: 5,
    ApiKey.DELETE_RECORDS: 2,
    ApiKey.END_TXN: 5,
    ApiKey.WRITE_TXN_MARKERS: 1,
    ApiKey.INIT_PRODUCER_ID: 4,
    ApiKey.DESCRIBE_ACLS: 3,
    ApiKey.CREATE_ACLS: 3,
    ApiKey.DELETE_ACLS: 3,
    ApiKey.DESCRIBE_CONFIGS: 4,
    ApiKey.DESCRIBE_LOG_DIRS: 4,
    ApiKey.CREATE_PARTITIONS: 3,
    ApiKey.DELETE_GROUPS: 2,
    ApiKey.INCREMENTAL_ALTER_CONFIGS: 1,
    ApiKey.DESCRIBE_CLIENT_QUOTAS: 1,
    ApiKey.ALTER_CLIENT_QUOTAS: 1,
    ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: 0,
    ApiKey.ALTER_USER_SCRAM_CREDENTIALS: 0,
    ApiKey.DESCRIBE_CLUSTER: 2,
    ApiKey.CONSUMER_GROUP_DESCRIBE: 0,
    ApiKey.ALTER_SHARE_GROUP_OFFSETS: 0,
}
"""The version used for each API. Every sealog release serves these, so there is no negotiation.

Produce v12 and EndTxn v5 select transactions v2 (KIP-890), which needs no AddPartitionsToTxn request.
"""

REQUEST_TIMEOUT_S: Final = 10.0
CHANGE_TIMEOUT_S: Final = 60.0
BROKER_TIMEOUT_MS: Final = 30_000
"""How long a broker may work on a change before it answers."""

_STALE_ROUTE: Final = frozenset(
    {
        ErrorCode.not_leader_or_follower,
        ErrorCode.leader_not_available,
        ErrorCode.offset_not_available,
        ErrorCode.not_controller,
        ErrorCode.not_coordinator,
        ErrorCode.coordinator_not_available,
        ErrorCode.coordinator_load_in_progress,
    }
)


class Unavailable(OSError):
    """A node could not be reached, closed the connection, or did not answer in time."""


class Transport(Protocol):
    """Carries requests to nodes, on behalf of one principal."""

    async def exchange(self, address: str, frame: bytes) -> bytes:
        """Send a request frame to HOST:PORT and return the response without its length prefix.

        Calls may overlap, and may be cancelled.

        Raises:
            OSError: The connection failed.
        """


def check(code: ErrorCode, message: str | None = None) -> None:
    """Raise KafkaError unless `code` is NONE."""
    if code is not ErrorCode.none:
        raise KafkaError(code, message)


class Client:
    """Routes requests. Unless a method says otherwise it makes one attempt, so call it inside `retrying`.

    Methods raise `Unavailable` if no node answers, and KafkaError if the cluster refuses.

    Args:
        transport: Carries the frames.
        bootstrap: HOST:PORT of one or more nodes, tried in order.
        retry_s: How long `retrying` waits for an election to end.
        unattended: For jobs, which should outlast any outage, while a person wants to learn of it at once. The client
            retries every error that Kafka calls retriable, and falls back on the nodes that it finds in Metadata.
    """

    def __init__(
        self,
        transport: Transport,
        bootstrap: Sequence[str],
        *,
        client_id: str = "sealog",
        retry_s: float = 5.0,
        unattended: bool = False,
    ) -> None:
        self._transport = transport
        self._bootstrap = list(bootstrap)
        self._client_id = client_id
        self._retry_s = retry_s
        self._unattended = unattended
        self._leaders: dict[TopicPartition, str] = {}
        self._has_found_node = False
        """Until a node has answered or closed a connection, the address is probably wrong, so nothing is retried."""

    def add_bootstrap(self, addresses: Iterable[str]) -> None:
        """Try these nodes too, after the known ones."""
        self._bootstrap = list(dict.fromkeys([*self._bootstrap, *addresses]))

    async def request(
        self, address: str | None, api: ApiKey, *, timeout_s: float = REQUEST_TIMEOUT_S, **fields: Any
    ) -> Any:
        """Send one Kafka request and return the decoded response, whose error codes the caller must check.

        Args:
            address: HOST:PORT, or None for any bootstrap node.
            fields: The request's fields, as for `wire.codec.build_request`.
        """
        version = VERSIONS[api]
        message = codec.build_request(api, version, None, **fields)
        frame = codec.encode_request(api, version, Connection.next_correlation_id(), self._client_id, message)
        return codec.decode_response(api, version, await self._exchange(address, frame, timeout_s))[1]

    async def private_request(
        self,
        address: str | None,
        api: ApiKey,
        request: private_api.Request,
        *,
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> Any:
        """Send one request of sealog's own APIs. Raises KafkaError if the response has an error."""
        frame = private_api.encode_request(api, Connection.next_correlation_id(), self._client_id, request)
        _, response = private_api.decode_response(api, await self._exchange(address, frame, timeout_s))
        check(response.error_code, response.message)
        return response

    async def ask_controller(self, api: ApiKey, request: private_api.Request) -> Any:
        """Send a request of sealog's own APIs that any node forwards to the controller. It must be safe to repeat."""
        return await self.retrying(
            lambda: self.private_request(None, api, request, timeout_s=CHANGE_TIMEOUT_S)
        )

    async def _exchange(self, address: str | None, frame: bytes, timeout_s: float) -> bytes:
        failures = []
        for target in [address] if address is not None else list(self._bootstrap):
            try:
                response = await self._send(target, frame, timeout_s)
            except OSError as error:
                reason = str(error) or f"no response within {timeout_s:g} s"
                failures.append(f"{target}: {reason}")
                if isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError):
                    self._has_found_node = True
            else:
                self._has_found_node = True
                if address is None:
                    self._bootstrap.sort(key=lambda one: one != target)
                return response
        raise Unavailable("; ".join(failures))

    async def _send(self, address: str, frame: bytes, timeout_s: float) -> bytes:
        async with asyncio.timeout(timeout_s):
            return await self._transport.exchange(address, frame)

    async def _pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def retrying(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Run an operation that is safe to repeat, until it succeeds, fails for good, or `retry_s` has passed."""
        backoff = Backoff(self._retry_s)
        while True:
            try:
                return await operation()
            except (OSError, KafkaError) as error:
                if not self.is_transient(error):
                    raise
                self.reset()
                if (pause_s := backoff.next_pause_s()) is None:
                    raise
            await self._pause(pause_s)

    def is_transient(self, error: OSError | KafkaError) -> bool:
        """Whether `retrying` tries again after this error."""
        if isinstance(error, OSError):
            return self._unattended or self._has_found_node
        if self._unattended:
            return error.retriable and not isinstance(error, UnknownPartition)
        return error.code in _STALE_ROUTE

    def reset(self) -> None:
        """Forget the leaders after a failure, and ask another node next: the last one may be cut off."""
        self._leaders.clear()
        self._bootstrap = self._bootstrap[1:] + self._bootstrap[:1]

    async def metadata(self, topics: Iterable[str] | None = None) -> Metadata:
        """Fetch the brokers and these topics (None: all) from any node. Never creates a topic."""
        return await self._metadata(None, topics)

    async def controller_metadata(self, topics: Iterable[str] | None, *, create: bool = False) -> Metadata:
        """Like `metadata`, but from the controller. Another node may lag, so it cannot prove that a topic is gone.

        Args:
            create: Create missing topics, if the broker's configuration allows that.
        """
        seen = await self.metadata([])
        if seen.controller not in seen.brokers:
            raise KafkaError(ErrorCode.not_controller, "the cluster has no controller")
        metadata = await self._metadata(seen.brokers[seen.controller], topics, create=create)
        if metadata.controller != seen.controller:
            raise KafkaError(ErrorCode.not_controller, "the controller has changed")
        return metadata

    async def _metadata(
        self, address: str | None, topics: Iterable[str] | None, *, create: bool = False
    ) -> Metadata:
        wanted = None if topics is None else [{"name": name} for name in topics]
        metadata = Metadata(
            await self.request(address, ApiKey.METADATA, topics=wanted, allow_auto_topic_creation=create)
        )
        brokers = metadata.brokers
        self._leaders |= {part: brokers[node] for part, node in metadata.leaders.items() if node in brokers}
        if self._unattended:
            self.add_bootstrap(brokers.values())
        return metadata

    async def existing(self, *topics: str) -> Metadata:
        """Like `metadata`, but retried, and raises KafkaError unless the caller can describe all of the topics."""
        metadata = await self.retrying(lambda: self.metadata(topics))
        for topic in topics:
            metadata.partitions(topic)
        return metadata

    async def coordinator(self, key: str, *, transactional: bool = False) -> str:
        """The address of the coordinator of a consumer group or a transactional id."""
        response = await self.request(
            None, ApiKey.FIND_COORDINATOR, key_type=int(transactional), coordinator_keys=[key]
        )
        (found,) = response.coordinators
        check(found.error_code, found.error_message)
        return address_of(found)

    async def leaders(self, parts: Iterable[TopicPartition]) -> dict[TopicPartition, str]:
        """The address of each partition's leader. It is cached until `reset`.

        Raises:
            UnknownPartition: The controller confirms that a partition does not exist.
            KafkaError: LEADER_NOT_AVAILABLE during an election.
        """
        found = {part: self._leaders.get(part, "") for part in parts}
        if missing := [part for part, address in found.items() if not address]:
            topics = {part.topic for part in missing}
            metadata = await self.metadata(topics)
            if any(part not in metadata.leaders for part in missing):
                metadata = await self.controller_metadata(topics)
            found |= {part: metadata.leader(*part) for part in missing}
        return found

    async def leader(self, part: TopicPartition) -> str:
        """Like `leaders`, for one partition."""
        return (await self.leaders([part]))[part]

    async def list_offsets(
        self, timestamps: Mapping[TopicPartition, int], *, read_committed: bool = False
    ) -> dict[TopicPartition, int]:
        """Look up one offset per partition, and fail unless every leader answers (ListOffsets).

        Args:
            timestamps: For each partition, a constant of `wire.client.metadata` or milliseconds since the epoch.

        Returns:
            The offsets. An offset is -1 if the partition has no record at or after the given time.
        """
        by_leader: dict[str, dict[TopicPartition, int]] = {}
        for part, address in (await self.leaders(timestamps)).items():
            by_leader.setdefault(address, {})[part] = timestamps[part]
        offsets = {}
        for address, wanted in by_leader.items():
            for part, result in (await self.list_offsets_at(address, wanted, read_committed)).items():
                check(result.error_code, f"cannot list the offsets of {part}")
                offsets[part] = result.offset
        return offsets

    async def list_offsets_at(
        self, address: str, timestamps: Mapping[TopicPartition, int], read_committed: bool
    ) -> dict[TopicPartition, Any]:
        """Send one ListOffsets request, and return each partition's entry, whose error code the caller must check."""
        topics = by_topic({part: {"timestamp": timestamp} for part, timestamp in timestamps.items()})
        response = await self.request(
            address, ApiKey.LIST_OFFSETS, replica_id=-1, isolation_level=int(read_committed), topics=topics
        )
        return {
            TopicPartition(topic.name, one.partition_index): one
            for topic in response.topics
            for one in topic.partitions
        }

    async def create_topic(
        self,
        topic: str,
        partitions: int = -1,
        replication_factor: int = -1,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        """Create a topic (CreateTopics). -1 selects the broker's default."""
        entry = {
            "name": topic,
            "num_partitions": partitions,
            "replication_factor": replication_factor,
            "configs": [{"name": name, "value": value} for name, value in (settings or {}).items()],
        }
        response = await self.request(
            None, ApiKey.CREATE_TOPICS, timeout_s=CHANGE_TIMEOUT_S, topics=[entry], timeout=BROKER_TIMEOUT_MS
        )
        check(response.topics[0].error_code, response.topics[0].error_message)

    async def ask_sink(self, request: multi_producer.Request) -> multi_producer.Response:
        """Send a request about a multi-producer transaction to its sink's coordinator. It is retried."""

        async def attempt() -> multi_producer.Response:
            coordinator = await self.coordinator(request.sink, transactional=True)
            response: multi_producer.Response = await self.private_request(
                coordinator, ApiKey.SEALOG_MULTI_PRODUCER, request, timeout_s=CHANGE_TIMEOUT_S
            )
            return response

        return await self.retrying(attempt)
