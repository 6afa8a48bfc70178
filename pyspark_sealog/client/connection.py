"""One blocking connection to a broker, with the API versions and zero-copy codecs that the connector uses."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from typing_extensions import Buffer

from pyspark_sealog.client.frames import (
    FETCH_VERSION,
    PRODUCE_VERSION,
    FetchResult,
    decode_fetch_response,
    encode_produce_request,
)
from pyspark_sealog.client.settings import Address, ClientSettings
from wire import client
from wire.admin import multi_producer
from wire.apis import ApiKey
from wire.errors import KafkaError

_VERSIONS: Final = {
    ApiKey.PRODUCE: PRODUCE_VERSION,
    ApiKey.FETCH: FETCH_VERSION,
    ApiKey.LIST_OFFSETS: 9,
    ApiKey.METADATA: 12,
    ApiKey.INIT_PRODUCER_ID: 4,
    ApiKey.FIND_COORDINATOR: 4,
    ApiKey.END_TXN: 5,
    ApiKey.API_VERSIONS: 0,
    ApiKey.CREATE_TOPICS: 5,
    ApiKey.DELETE_TOPICS: 5,
    ApiKey.DELETE_RECORDS: 2,
}
"""Produce v12 and EndTxn v5 select transactions v2 (KIP-890), which needs no AddPartitionsToTxn request."""


def _uninitialized(size_bytes: int) -> memoryview:
    """Allocate a response buffer without filling it with zeros, as `bytearray` would."""
    return np.empty(size_bytes, dtype=np.uint8).data


class Connection:
    """Requests may be pipelined. Not thread-safe.

    Raises:
        OSError: The connection breaks, or a response takes longer than `kafka.request.timeout.ms`.
        AuthenticationError: A certificate or the login is refused.
    """

    def __init__(self, address: Address, settings: ClientSettings) -> None:
        self._connection = client.Connection(
            *address,
            security=settings.security,
            timeout_s=settings.request_timeout_s,
            client_id=settings.client_id,
            allocate=_uninitialized,
        )
        self._timeout_ms = int(settings.request_timeout_s * 1000)
        self.address = self._connection.address

    def close(self) -> None:
        self._connection.close()

    def call(self, key: ApiKey, /, **fields: Any) -> Any:
        """Send a request with these fields, and return its decoded response."""
        return self.receive(key, self.send(key, **fields))

    def send(self, key: ApiKey, /, **fields: Any) -> int:
        """Send a request without waiting, and return its correlation id."""
        return self._connection.send(key, _VERSIONS[key], **fields)

    def send_produce(
        self, transactional_id: str, batches: Sequence[tuple[str, int, Sequence[Buffer]]]
    ) -> int:
        """Like `send`, for the Produce request that `encode_produce_request` builds from `batches`."""
        connection = self._connection
        correlation_id = connection.next_correlation_id()
        connection.send_frame(
            correlation_id,
            encode_produce_request(
                correlation_id, connection.client_id, transactional_id, self._timeout_ms, batches
            ),
        )
        return correlation_id

    def receive(self, key: ApiKey, correlation_id: int) -> Any:
        """Wait for the response to a request, and decode it."""
        return self._connection.receive(key, _VERSIONS[key], correlation_id)

    def receive_fetch(self, correlation_id: int) -> FetchResult:
        """Wait for the response to a Fetch of one partition. The records are not copied."""
        return decode_fetch_response(self._connection.receive_frame(correlation_id))

    def call_multi_producer(self, request: multi_producer.Request) -> multi_producer.Response:
        """Call sealog's multi-producer transaction API.

        Raises:
            KafkaError: The broker refuses the request.
        """
        response: multi_producer.Response = self._connection.ask(ApiKey.SEALOG_MULTI_PRODUCER, request)
        if response.error:
            raise KafkaError(response.error_code, response.message)
        return response
