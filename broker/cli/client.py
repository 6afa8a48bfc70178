"""Blocking clients for sealog's own APIs: multi-producer transactions, layouts and cluster membership.

Each client makes one call at a time.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, ClassVar, Final, Self

from broker.config.listeners import split_address
from broker.metadata.cluster_view import TRANSACTION
from wire.admin import cluster, layouts, private_api
from wire.admin import multi_producer as messages
from wire.apis import ApiKey
from wire.client import PLAINTEXT, ClientSecurity, Connection
from wire.errors import ErrorCode, KafkaError

COORDINATOR_WAIT_S: Final = 10.0
"""How long a request about a sink is repeated while its coordinator changes."""
COORDINATOR_PAUSE_S: Final = 0.1
_COORDINATOR_MOVED: Final = (
    ErrorCode.not_coordinator,
    ErrorCode.coordinator_not_available,
    ErrorCode.coordinator_load_in_progress,
)


class PrivateClient:
    """A connection to the broker at HOST:PORT.

    Calls raise KafkaError for a refusal, AuthenticationError for a failed login, and OSError for a broken connection.
    """

    api_key: ClassVar[int]

    def __init__(
        self,
        bootstrap_server: str,
        *,
        security: ClientSecurity = PLAINTEXT,
        timeout_s: float = 60.0,
        client_id: str = "sealog",
    ) -> None:
        self.security = security
        self.timeout_s = timeout_s
        self.connection = Connection(
            *split_address(bootstrap_server), security=security, timeout_s=timeout_s, client_id=client_id
        )

    def close(self) -> None:
        self.connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _ask(self, request: private_api.Request) -> Any:
        response = self._exchange(request)
        if response.error:
            raise KafkaError(response.error_code, response.message)
        return response

    def _exchange(self, request: private_api.Request) -> Any:
        return self.connection.ask(self.api_key, request)


class MultiProducerClient(PrivateClient):
    """Enlists members in multi-producer transactions and ends them (T10). Members write with any Kafka client.

    A member's transactional id must begin with the sink's name and "#". Requests go to the sink's coordinator.
    """

    api_key = ApiKey.SEALOG_MULTI_PRODUCER

    def enlist(
        self,
        sink: str,
        batch: int,
        attempt: str,
        member: messages.Member,
        *,
        timeout_ms: int,
        generation: int = 0,
    ) -> messages.Response:
        """Add the member's transaction to the attempt, before or after its first write.

        If `repeated` is set in the response, the batch is already done and the member must not write.
        """
        return self._send(
            messages.Enlist(
                sink=sink,
                batch=batch,
                attempt=attempt,
                member=member,
                timeout_ms=timeout_ms,
                generation=generation,
            )
        )

    def commit(
        self,
        sink: str,
        batch: int,
        attempt: str,
        members: Sequence[messages.Member],
        offsets: Sequence[messages.Offset] = (),
    ) -> messages.Response:
        """Atomically commit these members, which must all have voted, and abort all others."""
        return self._send(
            messages.Commit(
                sink=sink, batch=batch, attempt=attempt, members=tuple(members), offsets=tuple(offsets)
            )
        )

    def abort(self, sink: str, batch: int, attempt: str) -> messages.Response:
        """Abort the attempt. If the batch is already done, return its outcome and change nothing."""
        return self._send(messages.Abort(sink=sink, batch=batch, attempt=attempt))

    def extend(self, sink: str, batch: int, attempt: str, *, timeout_ms: int) -> messages.Response:
        """Move the deadline of an undecided attempt to `timeout_ms` from now."""
        return self._send(messages.Extend(sink=sink, batch=batch, attempt=attempt, timeout_ms=timeout_ms))

    def describe(self, sink: str) -> messages.Response:
        """Return the sink's last committed batch and its undecided batches."""
        return self._send(messages.Describe(sink=sink))

    def _send(self, request: messages.Request) -> messages.Response:
        response = self._ask_coordinator(request)
        deadline_s = time.monotonic() + COORDINATOR_WAIT_S
        while response.error_code in _COORDINATOR_MOVED and time.monotonic() < deadline_s:
            time.sleep(COORDINATOR_PAUSE_S)
            response = self._ask_coordinator(request)
        if response.error:
            raise KafkaError(response.error_code, response.message)
        return response

    def _ask_coordinator(self, request: messages.Request) -> messages.Response:
        (found,) = self.connection.call(
            ApiKey.FIND_COORDINATOR, 4, key_type=TRANSACTION, coordinator_keys=[request.sink]
        ).coordinators
        if found.error_code is not ErrorCode.none:
            return messages.Response(error=int(found.error_code), message=found.error_message)
        with Connection(
            found.host,
            found.port,
            security=self.security,
            timeout_s=self.timeout_s,
            client_id=self.connection.client_id,
        ) as there:
            response: messages.Response = there.ask(self.api_key, request)
        return response


class LayoutClient(PrivateClient):
    """Describes, splits, merges and seals the ranges of topics."""

    api_key = ApiKey.SEALOG_LAYOUT

    def describe(self, topic: str) -> layouts.Response:
        return self._layout(layouts.Describe(topic=topic))

    def split(self, topic: str, at: Sequence[int]) -> layouts.Response:
        """Split ranges so that one begins at each partition in `at`."""
        return self._layout(layouts.Split(topic=topic, at=tuple(at)))

    def merge(self, topic: str, first: int, last: int) -> layouts.Response:
        """Merge the ranges of partitions `first` to `last`, which must be range boundaries."""
        return self._layout(layouts.Merge(topic=topic, first=first, last=last))

    def seal(self, topic: str, partition: int) -> layouts.Response:
        """Seal the active segment of the partition's range, and start a new one."""
        return self._layout(layouts.Seal(topic=topic, partition=partition))

    def _layout(self, request: layouts.Request) -> layouts.Response:
        response: layouts.Response = self._ask(request)
        return response


class ClusterClient(PrivateClient):
    """Describes and changes the nodes of a cluster. Changes follow a redirect to the controller."""

    api_key = ApiKey.SEALOG_CLUSTER

    def status(self) -> cluster.Response:
        """Return the cluster's status as the connected node sees it."""
        response: cluster.Response = self._ask(cluster.Status())
        return response

    def add(self, node: int, peer: str, rack: str = "", *, dry_run: bool = False) -> cluster.Response:
        """Allow a node to join. `peer` is the HOST:PORT of its peer listener."""
        return self._change(cluster.Add(node=node, peer=peer, rack=rack, dry_run=dry_run))

    def drain(self, node: int, *, undo: bool = False, dry_run: bool = False) -> cluster.Response:
        """Move all leaderships off the node, and the replicas that another node can take."""
        return self._change(cluster.Drain(node=node, undo=undo, dry_run=dry_run))

    def remove(self, node: int, *, cancel: bool = False, dry_run: bool = False) -> cluster.Response:
        """Remove the node permanently, or cancel a removal that has not finished."""
        return self._change(cluster.Remove(node=node, cancel=cancel, dry_run=dry_run))

    def _change(self, request: cluster.Request) -> cluster.Response:
        response: cluster.Response = self._exchange(request)
        if response.error == ErrorCode.not_controller and response.redirect:
            # Follow only one redirect. If the controller has changed again, the call fails.
            with ClusterClient(
                response.redirect, security=self.security, client_id=self.connection.client_id
            ) as there:
                there_response: cluster.Response = there._ask(request)
                return there_response
        if response.error:
            raise KafkaError(response.error_code, response.message)
        return response
