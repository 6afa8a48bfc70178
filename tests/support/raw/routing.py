"""A raw Kafka client that sends each request to the node that a real client would choose."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from kio.schema.errors import ErrorCode

from tests.support.raw.kafka import RawKafka

GROUP, TRANSACTION = 0, 1

TO_LEADER: Final = {
    "produce": "topic_data",
    "fetch": "topics",
    "list_offsets": "topics",
    "offset_for_leader_epoch": "topics",
    "delete_records": "topics",
    "describe_producers": "topics",
}
"""The APIs that a partition leader serves, and the request field that lists the topics."""

TO_COORDINATOR: Final = {
    **dict.fromkeys(
        (
            "join_group",
            "sync_group",
            "heartbeat",
            "leave_group",
            "offset_commit",
            "offset_fetch",
            "offset_delete",
            "txn_offset_commit",
            "describe_groups",
            "delete_groups",
            "consumer_group_heartbeat",
            "consumer_group_describe",
            "share_group_heartbeat",
            "share_group_describe",
            "describe_share_group_offsets",
            "alter_share_group_offsets",
            "delete_share_group_offsets",
        ),
        (GROUP, "group_id"),
    ),
    **dict.fromkeys(
        (
            "init_producer_id",
            "add_partitions_to_txn",
            "add_offsets_to_txn",
            "end_txn",
            "describe_transactions",
        ),
        (TRANSACTION, "transactional_id"),
    ),
}
"""The APIs that a coordinator serves, with its type and the request field that holds its key."""

TO_ALL: Final = {"list_groups": "groups", "list_transactions": "transaction_states"}
"""The APIs that clients send to every broker, and the response field that they concatenate."""


class RoutingKafka(RawKafka):
    """One connection to each node of a cluster.

    A request for several partitions, groups or transactional ids goes to the leader or coordinator of the first one; it
    is not split. A request that any node can answer goes to the first address. Nothing is retried.

    Args:
        bootstrap: The addresses of all nodes, separated by commas. With one address this is a plain `RawKafka`.
    """

    def __init__(self, bootstrap: str, *, client_id: str = "raw", timeout_s: float = 30.0) -> None:
        self._addresses = bootstrap.split(",")
        super().__init__(self._addresses[0], client_id=client_id, timeout_s=timeout_s)
        self._timeout_s = timeout_s
        self._connections: dict[str, RawKafka] = {}
        self._lookups: RawKafka | None = None

    @property
    def is_cluster(self) -> bool:
        return len(self._addresses) > 1

    def close(self) -> None:
        for connection in (*self._connections.values(), self._lookups):
            if connection is not None:
                connection.close()
        super().close()

    def send(self, api: str, version: int, values: Mapping[str, Any]) -> Callable[[], Any]:
        if self.is_cluster and api in TO_ALL:
            parts = [self._send_to(address, api, version, values) for address in self._addresses]
            return lambda: _concatenate([receive() for receive in parts], TO_ALL[api])
        address = self._route(api, values) if self.is_cluster else None
        return self._send_to(address or self._addresses[0], api, version, values)

    def _send_to(self, address: str, api: str, version: int, values: Mapping[str, Any]) -> Callable[[], Any]:
        if address == self._addresses[0]:
            return super().send(api, version, values)
        if address not in self._connections:
            self._connections[address] = RawKafka(address, timeout_s=self._timeout_s)
        connection = self._connections[address]
        connection.client_id = self.client_id
        return connection.send(api, version, values)

    def _route(self, api: str, values: Mapping[str, Any]) -> str | None:
        if api in TO_LEADER and values.get(TO_LEADER[api]):
            return self._leader(values[TO_LEADER[api]][0])
        if api in TO_COORDINATOR:
            kind, field = TO_COORDINATOR[api]
            key = _first_key(values, field)
            (found,) = self._look_up(
                "find_coordinator", 4, key_type=kind, coordinator_keys=[key]
            ).coordinators
            return f"{found.host}:{found.port}" if found.error_code is ErrorCode.none else None
        return None

    def _leader(self, topic: Mapping[str, Any]) -> str | None:
        name = topic.get("name") or topic.get("topic")
        wanted = {"name": name, "topic_id": None if name else topic.get("topic_id")}
        metadata = self._look_up("metadata", 12, topics=[wanted], allow_auto_topic_creation=False)
        index = _first_partition(topic)
        leaders = {
            one.partition_index: one.leader_id for found in metadata.topics for one in found.partitions
        }
        addresses = {broker.node_id: f"{broker.host}:{broker.port}" for broker in metadata.brokers}
        return addresses.get(leaders.get(index, leaders.get(0)))

    def _look_up(self, api: str, version: int, **values: Any) -> Any:
        # On its own connection, because the others may have a Fetch or JoinGroup waiting.
        if self._lookups is None:
            self._lookups = RawKafka(self._addresses[0], timeout_s=self._timeout_s)
        return self._lookups.call(api, version, **values)


def _first_key(values: Mapping[str, Any], field: str) -> str:
    for batched in ("groups", "group_ids", "groups_names", "transactional_ids", "transactions"):
        for first in values.get(batched) or ():
            return first if isinstance(first, str) else first[field]
    return values.get(field) or values.get("v3_and_below_transactional_id") or ""


def _first_partition(topic: Mapping[str, Any]) -> int:
    for field in ("partition_data", "partitions", "partition_indexes"):
        for first in topic.get(field) or ():
            if isinstance(first, int):
                return first
            return int(next(first[key] for key in ("index", "partition", "partition_index") if key in first))
    return 0


def _concatenate(responses: list[Any], field: str) -> Any:
    failed = [response for response in responses if response.error_code is not ErrorCode.none]
    if failed:
        return failed[0]
    return replace(responses[0], **{field: sum((getattr(response, field) for response in responses), ())})
