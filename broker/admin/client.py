"""Sends requests to the right node of a cluster: any node, a partition's leader, or a coordinator."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol, TypeVar

from broker.config.listeners import join_address
from wire import codec
from wire.admin import private_api
from wire.apis import ApiKey
from wire.errors import ErrorCode, KafkaError

T = TypeVar("T")

VERSIONS: Final[Mapping[int, int]] = {
    ApiKey.PRODUCE: 9,
    ApiKey.FETCH: 12,
    ApiKey.LIST_OFFSETS: 11,
    ApiKey.METADATA: 12,
    ApiKey.OFFSET_COMMIT: 8,
    ApiKey.OFFSET_FETCH: 8,
    ApiKey.FIND_COORDINATOR: 4,
    ApiKey.DESCRIBE_GROUPS: 5,
    ApiKey.LIST_GROUPS: 5,
    ApiKey.CREATE_TOPICS: 7,
    ApiKey.DELETE_TOPICS: 5,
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
}
"""The version used for each API. Every sealog release serves these, so there is no negotiation."""

REQUEST_TIMEOUT_S: Final = 10.0
SURVEY_TIMEOUT_S: Final = 3.0
"""For a request that goes to every node. One frozen node must not hold up the report about it."""
CHANGE_TIMEOUT_S: Final = 60.0
RETRY_PAUSE_S: Final = 0.2

_STALE_ROUTE: Final = frozenset(
    {
        ErrorCode.not_leader_or_follower,
        ErrorCode.leader_not_available,
        ErrorCode.offset_not_available,
        ErrorCode.not_coordinator,
        ErrorCode.coordinator_not_available,
        ErrorCode.coordinator_load_in_progress,
    }
)


class Unavailable(Exception):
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


def address_of(broker: Any) -> str:
    """HOST:PORT of a broker in a Metadata or FindCoordinator response."""
    return join_address(broker.host, broker.port)


class Metadata:
    """A Metadata response, indexed. `brokers` maps node ids to addresses, `topics` names to Kafka's topic entries."""

    def __init__(self, response: Any) -> None:
        self.brokers: dict[int, str] = {one.node_id: address_of(one) for one in response.brokers}
        self.topics: dict[str, Any] = {one.name: one for one in response.topics}

    def partitions(self, topic: str) -> list[Any]:
        """The topic's partition entries, by index.

        Raises:
            KafkaError: The topic does not exist, or the caller may not describe it.
        """
        entry = self.topics[topic]
        unknown = entry.error_code is ErrorCode.unknown_topic_or_partition
        check(
            entry.error_code,
            f"topic {topic!r} does not exist" if unknown else f"cannot describe topic {topic!r}",
        )
        return sorted(entry.partitions, key=lambda one: one.partition_index)

    def leader(self, topic: str, partition: int) -> str:
        """The address of a partition's leader.

        Raises:
            KafkaError: UNKNOWN_TOPIC_OR_PARTITION or LEADER_NOT_AVAILABLE.
        """
        partitions = self.partitions(topic)
        if not 0 <= partition < len(partitions):
            raise KafkaError(
                ErrorCode.unknown_topic_or_partition, f"topic {topic!r} has no partition {partition}"
            )
        address = self.brokers.get(partitions[partition].leader_id)
        if address is None:
            raise KafkaError(ErrorCode.leader_not_available, f"partition {topic}-{partition} has no leader")
        return address


class AdminClient:
    """Routes requests. Keeps no metadata, so it never acts on an old leader for longer than one attempt.

    Args:
        transport: Carries the frames.
        bootstrap: HOST:PORT of one or more nodes, tried in order.
        retry_s: How long `retrying` waits for an election to end.
    """

    def __init__(
        self,
        transport: Transport,
        bootstrap: Sequence[str],
        *,
        client_id: str = "sealog",
        retry_s: float = 5.0,
    ) -> None:
        self._transport = transport
        self._bootstrap = list(bootstrap)
        self._client_id = client_id
        self._retry_s = retry_s
        self._correlation_ids = itertools.count(1)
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
        frame = codec.encode_request(api, version, next(self._correlation_ids), self._client_id, message)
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
        frame = private_api.encode_request(api, next(self._correlation_ids), self._client_id, request)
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
                async with asyncio.timeout(timeout_s):
                    response = await self._transport.exchange(target, frame)
            except OSError as error:
                reason = f"no response within {timeout_s:g} s" if type(error) is TimeoutError else error
                failures.append(f"{target}: {reason}")
                if isinstance(error, ConnectionError) and not isinstance(error, ConnectionRefusedError):
                    self._has_found_node = True
            else:
                self._has_found_node = True
                if address is None:
                    self._bootstrap.sort(key=lambda one: one != target)
                return response
        raise Unavailable("; ".join(failures))

    async def retrying(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Run an operation that is safe to repeat, again and again while a leader or coordinator is changing."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._retry_s
        while True:
            try:
                return await operation()
            except (Unavailable, KafkaError) as error:
                may_pass = (
                    error.code in _STALE_ROUTE if isinstance(error, KafkaError) else self._has_found_node
                )
                if not may_pass or loop.time() >= deadline:
                    raise
            await asyncio.sleep(RETRY_PAUSE_S)

    async def metadata(self, topics: Iterable[str] | None = None) -> Metadata:
        """Fetch the brokers and these topics (None: all). Never creates a topic."""
        wanted = None if topics is None else [{"name": name} for name in topics]
        return Metadata(
            await self.request(None, ApiKey.METADATA, topics=wanted, allow_auto_topic_creation=False)
        )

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


async def survey(nodes: Mapping[int, str], ask: Callable[[int, str], Awaitable[T]]) -> dict[int, T]:
    """Call `ask(node id, address)` for all nodes at once. Nodes that are unavailable are missing from the result."""

    async def attempt(node_id: int, address: str) -> list[tuple[int, T]]:
        try:
            async with asyncio.timeout(SURVEY_TIMEOUT_S):
                return [(node_id, await ask(node_id, address))]
        except (Unavailable, TimeoutError):
            return []

    answers = await asyncio.gather(*itertools.starmap(attempt, nodes.items()))
    return dict(itertools.chain.from_iterable(answers))


async def ask_coordinators(client: AdminClient, ask: Callable[[int, str], Awaitable[T]]) -> list[T]:
    """Like `survey` over the live nodes, each of which may coordinate some groups and transactions.

    Raises:
        Unavailable: A node does not answer. A list without its part would look complete.
    """
    # Metadata lists a node for a minute after it has failed, long after others have taken over its shards.
    cluster = await client.request(None, ApiKey.DESCRIBE_CLUSTER, include_fenced_brokers=True)
    check(cluster.error_code, cluster.error_message)
    nodes = {one.broker_id: address_of(one) for one in cluster.brokers if not one.is_fenced}
    answers = await survey(nodes, ask)
    if silent := sorted(nodes.keys() - answers.keys()):
        raise Unavailable(f"the coordinator on node {silent[0]} does not answer")
    return list(answers.values())
