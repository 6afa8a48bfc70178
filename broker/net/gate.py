"""What stands between a decoded request and its handler: quotas, authorization and the audit log.

A forwarded request is authorized twice, because the controller's ACLs and topics may be newer than those of the node
that the client is connected to. Quotas and the audit of changes apply only where the client is connected.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from typing_extensions import Buffer

from broker.config.broker_config import BrokerConfig
from broker.groups.consumer.topics import TopicSource
from broker.net.call import Call, Steps
from broker.net.tenants import Tenants
from broker.security.access import AccessControl
from broker.security.audit import MAX_TEXT_CHARS, AuditBudgetExceeded, is_manual_write, loggable
from broker.security.permissions import Rule, screen
from broker.security.quotas import QuotaKind
from broker.security.screening import ITEM_COST_US, Amendment, Screening, amended
from broker.security.visibility import Visibility
from storage.io.clock import Scheduler
from wire import codec
from wire.admin import private_api
from wire.apis import APIS, ApiKey
from wire.codec.throttle import with_throttle_time

log = logging.getLogger("sealog")

MAX_THROTTLE_STEP_MS: Final = 1_000
"""A throttled request checks again this often, so that a raised quota takes effect."""

INLINE_BYTES: Final = 4 << 10
"""If a request and its response are larger, they are converted in a worker thread for amending and auditing."""

_BYTE_QUOTAS: Final[dict[int, QuotaKind]] = {
    ApiKey.PRODUCE: QuotaKind.PRODUCE_BYTES,
    ApiKey.FETCH: QuotaKind.FETCH_BYTES,
    ApiKey.SHARE_FETCH: QuotaKind.FETCH_BYTES,
}
_UNTHROTTLED: Final = frozenset({ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE})
_SEALOG_CLUSTER: Final = ApiKey.SEALOG_CLUSTER  # looking up an enum member is slow

T = TypeVar("T")
Handler = Callable[[Any, Call, Any], None]
"""Takes a context of `broker.api.context`, the call, and the decoded request. It answers once, now or later."""


class RequestTarget(Protocol):
    """The node behind a session. Each handler receives this object as its first argument."""

    scheduler: Scheduler
    access: AccessControl
    tenants: Tenants
    handlers: dict[int, Handler]
    permissions: Mapping[int, Rule]
    """These two are by API key, from the API table."""

    @property
    def config(self) -> BrokerConfig: ...

    @property
    def topics(self) -> TopicSource: ...


class Gate:
    """Guards the handlers for one connection.

    Args:
        from_peer: The connection brings requests that another node has forwarded.
    """

    def __init__(self, node: RequestTarget, *, from_peer: bool) -> None:
        self._node = node
        self._access = node.access
        self._from_peer = from_peer
        self._is_timing = False

    def handle(self, handler: Handler, call: Call, request: Any) -> None:
        """Run the handler on the part of the request that is allowed, as soon as the caller is within its quotas."""
        access = self._access
        if access.quotas.enabled and self._is_metered(call):
            if self._debt_ms(call):
                call.hold()
                self._wait(handler, call, request)
                return
            if call.api_key == ApiKey.PRODUCE:
                self._charge(QuotaKind.PRODUCE_BYTES, call, call.size_bytes)
            elif call.api_key == ApiKey.SEALOG_SNAPSHOT:
                call.charge_time = partial(self._charge, QuotaKind.REQUEST_TIME, call)
            call.rewrites = (self._throttle,)
        is_restricted = access.authorizer.enabled and access.authorizer.restricts(call.caller)
        if is_restricted or access.audit.sink is not None or call.api_key == _SEALOG_CLUSTER:
            call.run(self._guard(handler, call, request, is_restricted))
        else:
            handler(self._node, call, request)

    def timed(self, call: Call, step: Callable[[], None]) -> None:
        """Run a step of a request, and count its duration against the request time quota."""
        if self._is_timing or not self._is_metered(call):
            step()
            return
        self._is_timing = True
        started_ms = self._access.stopwatch_ms()
        try:
            step()
        finally:
            self._is_timing = False
            self._charge(QuotaKind.REQUEST_TIME, call, self._access.stopwatch_ms() - started_ms)

    # Authorization.

    def _guard(self, handler: Handler, call: Call, request: Any, is_restricted: bool) -> Steps[None]:
        node = self._node
        screening = Screening(
            self._access,
            node.topics,
            node.config.auto_create_topics,
            call.caller,
            call.api_key,
            call.version,
            request,
        )
        if is_restricted:
            call.visibility = Visibility(self._access.authorizer, call.caller)
            yield from screen(node.permissions[call.api_key], screening)
        if screening.amendments:
            call.rewrites = (partial(_amend, screening.amendments), *call.rewrites)
        # A producer with acks=0 gets no response, so Kafka tells it of errors by closing the connection.
        is_silent = call.api_key == ApiKey.PRODUCE and request.acks == 0
        if screening.response is None:
            if not self._from_peer:
                try:
                    yield from self._audit(call, screening.request)
                except AuditBudgetExceeded as refusal:
                    # The APIs have no common error for this. Clients retry after a disconnection.
                    call.disconnect(str(refusal))
                    return
            handler(node, call, screening.request)
        elif not is_silent:
            call.answer_raw([_encode(call, screening.response)])
        if is_silent and (screening.response is not None or screening.amendments):
            call.disconnect("produce with acks=0 refused: not authorized")

    def _audit(self, call: Call, request: Any) -> Steps[None]:
        audit, caller = self._access.audit, call.caller
        if call.api_key == ApiKey.METADATA:
            self._audit_auto_creation(call, request)
        elif not (
            self._node.permissions[call.api_key].is_change(request)
            or is_manual_write(call.api_key, call.client_id)
        ):
            return
        elif audit.sink is not None:
            content = yield from _convert(call, (), partial(loggable, request))
            change_id = audit.change(caller, APIS[call.api_key].name, content)
            call.rewrites = (partial(self._audit_result, change_id), *call.rewrites)
        elif call.api_key == ApiKey.SEALOG_CLUSTER:
            log.warning("%s at %s changes the cluster: %s", caller.principal, caller.host, loggable(request))

    def _audit_auto_creation(self, call: Call, request: Any) -> None:
        if self._node.config.auto_create_topics and getattr(request, "allow_auto_topic_creation", True):
            topics, wanted = self._node.topics, request.topics or ()
            if call.version < 12 and any(
                one.name is None or getattr(one, "topic_id", None) for one in wanted
            ):
                return  # The request is invalid as a whole, so its topics were not authorized.
            missing = [
                one.name
                for one in wanted
                # If an item has a topic id, its name is neither used nor authorized.
                if one.name and getattr(one, "topic_id", None) is None and topics.get(one.name) is None
            ]
            if missing:
                self._access.audit.change(
                    call.caller, "AutoCreateTopics", [name[:MAX_TEXT_CHARS] for name in missing]
                )

    def _audit_result(self, change_id: int, call: Call, buffers: Sequence[Buffer]) -> Steps[Sequence[Buffer]]:
        response = yield from _convert(call, buffers, lambda: loggable(_decode(call, buffers)))
        self._access.audit.result(call.caller, APIS[call.api_key].name, change_id, response)
        return buffers

    # Quotas.

    def _is_metered(self, call: Call) -> bool:
        return not self._from_peer and call.api_key not in _UNTHROTTLED

    def _wait(self, handler: Handler, call: Call, request: Any) -> None:
        """Runs outside the request's timed steps, or checking the debt would add to it for ever."""
        debt_ms = self._debt_ms(call)
        if not debt_ms:
            call.release(partial(self.handle, handler, call, request))
        elif not call.abandoned:
            self._node.scheduler.call_later(
                min(debt_ms, MAX_THROTTLE_STEP_MS), self._wait, handler, call, request
            )

    def _debt_ms(self, call: Call) -> int:
        quotas, now_ms = self._access.quotas, self._node.scheduler.monotonic_ms()
        kinds = (QuotaKind.REQUEST_TIME, _BYTE_QUOTAS.get(call.api_key))
        return max(quotas.debt_ms(kind, call.caller.user, call.client_id, now_ms) for kind in kinds if kind)

    def _charge(self, kind: QuotaKind, call: Call, amount: float) -> None:
        self._access.quotas.charge(
            kind, call.caller.user, call.client_id, amount, self._node.scheduler.monotonic_ms()
        )

    def _throttle(self, call: Call, buffers: Sequence[Buffer]) -> Steps[Sequence[Buffer]]:
        if _BYTE_QUOTAS.get(call.api_key) is QuotaKind.FETCH_BYTES:
            self._charge(QuotaKind.FETCH_BYTES, call, sum(memoryview(one).nbytes for one in buffers))
        debt_ms = self._debt_ms(call)
        if debt_ms:
            buffers = with_throttle_time(call.api_key, call.version, buffers, debt_ms)
            yield ITEM_COST_US
        return buffers


def _amend(
    amendments: tuple[Amendment, ...], call: Call, buffers: Sequence[Buffer]
) -> Steps[Sequence[Buffer]]:
    response = yield from _convert(call, buffers, partial(_decode, call, buffers))
    changed = yield from amended(response, amendments)
    return [(yield from _convert(call, buffers, partial(_encode, call, changed)))]


def _convert(call: Call, buffers: Sequence[Buffer], work: Callable[[], T]) -> Steps[T]:
    """Do work whose cost grows with the size of the request and of its response."""
    if call.size_bytes + sum(memoryview(one).nbytes for one in buffers) > INLINE_BYTES:
        return (yield from call.in_worker(work))
    return work()


def _decode(call: Call, buffers: Sequence[Buffer]) -> Any:
    try:
        return codec.decode_response(call.api_key, call.version, memoryview(b"".join(buffers))[4:])[1]
    except codec.MalformedRequest as error:
        # Otherwise the session would take this for the client's fault.
        raise RuntimeError("the broker cannot decode its own response") from error


def _encode(call: Call, response: Any) -> bytes:
    if APIS[call.api_key].is_private:
        return private_api.encode_response(call.correlation_id, response)
    return codec.encode_response(call.api_key, call.version, call.correlation_id, response)
