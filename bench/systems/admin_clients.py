"""Blocking clients of sealog's own APIs, for benchmarks and tests. They use one connection and never retry."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

from wire.addresses import split_address
from wire.admin import cluster, layouts, private_api, snapshots
from wire.apis import ApiKey
from wire.client import Connection
from wire.errors import KafkaError


class _Client:
    """Calls raise KafkaError for a refusal, and OSError for a broken connection."""

    def __init__(self, address: str, *, timeout_s: float = 60.0) -> None:
        self._connection = Connection(*split_address(address), timeout_s=timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def _ask(self, api: ApiKey, request: private_api.Request) -> Any:
        response = self._connection.ask(api, request)
        if response.error:
            raise KafkaError(response.error_code, response.message)
        return response


class ClusterClient(_Client):
    def status(self) -> cluster.Response:
        response: cluster.Response = self._ask(ApiKey.SEALOG_CLUSTER, cluster.Status())
        return response


class SnapshotClient(_Client):
    def take(self, *topics: str) -> snapshots.Response:
        response: snapshots.Response = self._ask(
            ApiKey.SEALOG_SNAPSHOT, snapshots.TakeSnapshot(topics=topics)
        )
        return response


class LayoutClient(_Client):
    def describe(self, topic: str) -> layouts.Response:
        return self._layout(layouts.Describe(topic=topic))

    def split(self, topic: str, at: Sequence[int]) -> layouts.Response:
        return self._layout(layouts.Split(topic=topic, at=tuple(at)))

    def merge(self, topic: str, first: int, last: int) -> layouts.Response:
        return self._layout(layouts.Merge(topic=topic, first=first, last=last))

    def seal(self, topic: str, partition: int) -> layouts.Response:
        return self._layout(layouts.Seal(topic=topic, partition=partition))

    def _layout(self, request: layouts.Request) -> layouts.Response:
        response: layouts.Response = self._ask(ApiKey.SEALOG_LAYOUT, request)
        return response
