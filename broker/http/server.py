"""The aiohttp application: routes, error responses and limits."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from importlib import resources
from typing import Final

import msgspec
from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4

from broker.http import api, browser_guard
from broker.http.authentication import HttpAuthenticator
from broker.http.context import HttpContext
from broker.http.metrics import Exporter
from broker.http.scanners import Scanners
from broker.http.transport import THIS_NODE, BrokerTransport
from broker.security.audit import AuditBudgetExceeded, loggable
from broker.security.caller import Caller
from broker.security.visibility import Visibility
from raftish.net.pending_connections import TlsServer
from txn.ledger import Ledger, Policy, Resource
from wire.addresses import split_address
from wire.client.routing import Client, Unavailable
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")
_server_log = logging.getLogger("sealog.http")
"""Where aiohttp reports failed requests."""

MAX_CONNECTIONS: Final = 128
"""The broker needs its file descriptors for Kafka clients and segments."""
TLS_HANDSHAKE_S: Final = 5.0
SEND_TIMEOUT_S: Final = 60.0
SEND_PIECE_BYTES: Final = 128 << 10
MAX_BODY_BYTES: Final = 256 << 10
"""Enough to move a consumer group in about 2,000 partitions."""
MAX_SCRAPES: Final = 16
"""Concurrent requests for `/metrics`. They have their own limit, so that console users cannot starve Prometheus."""
READINESS_MAX_AGE_MS: Final = 500
RETRY_S: Final = 1.0
"""The console polls, so it is better served by a quick error than by a long wait."""

_CALLER: Final = web.RequestKey("caller", Caller)
_CONTENT_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}
_STATUS_BY_ERROR: Final = {
    ErrorCode.unknown_topic_or_partition: 404,
    ErrorCode.group_id_not_found: 404,
    ErrorCode.resource_not_found: 404,
    ErrorCode.topic_already_exists: 409,
    ErrorCode.non_empty_group: 409,
    ErrorCode.invalid_txn_state: 409,
    ErrorCode.invalid_producer_epoch: 409,
    ErrorCode.cluster_authorization_failed: 403,
    ErrorCode.topic_authorization_failed: 403,
    ErrorCode.group_authorization_failed: 403,
    ErrorCode.transactional_id_authorization_failed: 403,
}


def _json(body: object, status: int = 200) -> web.Response:
    return web.Response(body=msgspec.json.encode(body), status=status, content_type="application/json")


def _error(status: int, name: str, message: str) -> web.Response:
    return _json({"error": name, "message": message}, status)


async def _send(request: web.Request, response: web.Response) -> web.StreamResponse:
    """Send a response as fast as the client reads it. A TLS transport would buffer all of it without waiting."""
    assert isinstance(response.body, bytes)
    stream = web.StreamResponse(
        status=response.status, headers={**response.headers, **browser_guard.RESPONSE_HEADERS}
    )
    stream.content_length = len(response.body)
    body = b"" if request.method == "HEAD" else response.body
    try:
        async with asyncio.timeout(SEND_TIMEOUT_S):
            await stream.prepare(request)
            for start in range(0, len(body), SEND_PIECE_BYTES):
                await stream.write(body[start : start + SEND_PIECE_BYTES])
    except (TimeoutError, ConnectionError):
        _abort(request.protocol)
    return stream


def _abort(connection: web.RequestHandler) -> None:
    """Close a connection now. `force_close` alone keeps the socket until the client has read what is buffered."""
    if connection.transport is not None:
        connection.transport.abort()
    connection.force_close()


def _is_server_fault(record: logging.LogRecord) -> bool:
    """Filter aiohttp's log, and replace its report of a malformed request with one line at debug level.

    The report quotes the request, which may hold a password or a token, and a client needs no login to cause it.
    """
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, HttpProcessingError | web.RequestPayloadError | UnicodeError):
        log.debug("the admin listener refused a malformed request: %s", type(error).__name__)
        return False
    return True


_server_log.addFilter(_is_server_fault)


class AdminApplication:
    """The handlers of one node's admin listener."""

    def __init__(self, context: HttpContext) -> None:
        self._context = context
        self._exporter = Exporter(context)
        self._authenticator = HttpAuthenticator(context.security)
        self._access = context.security.authenticator.access
        self._scrapes = Ledger(
            Policy(
                limits={Resource.ADMIN_REQUESTS: MAX_SCRAPES},
                default_shares={Resource.ADMIN_REQUESTS: MAX_SCRAPES // 4},
            )
        )
        config = context.server.node.config
        names = [
            address[0]
            for one in context.listeners
            for address in (one.listener.address, one.listener.advertised)
            if address
        ]
        if config.admin_listen is not None:
            names.append(split_address(config.admin_listen)[0])
        self._host_names = {
            name.lower() for name in ("localhost", socket.gethostname(), *names, *config.admin_allowed_hosts)
        }
        self._files = {
            one.name: one.read_bytes() for one in (resources.files("broker.http") / "static").iterdir()
        }
        self.app = web.Application(middlewares=[self._guard], client_max_size=MAX_BODY_BYTES)
        self._scanners = Scanners(config.schema_registry.settings(), self._access.ledger.is_tenant)
        self.serving: set[web.RequestHandler] = set()
        """The connections whose request is charged to its caller."""
        router = self.app.router
        router.add_get("/health/live", self._live)
        router.add_get("/health/ready", self._ready)
        router.add_get("/metrics", partial(self._limited, self._scrapes, self._metrics))
        router.add_get("/", self._static)
        router.add_get("/static/{name}", self._static)
        for (method, path), operation in api.ROUTES.items():
            router.add_route(
                method,
                f"/api/v1/{path}",
                partial(self._limited, self._access.ledger, partial(self._api, path, operation)),
            )

    def close(self) -> None:
        """Stop background work."""
        self._exporter.close()
        self._scanners.close()

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Apply the browser checks, authenticate, and turn every failure into a JSON error."""
        response: web.StreamResponse
        try:
            # Health probes have no credentials and use arbitrary host names. They learn no names of topics or users.
            if request.match_info.handler not in (self._live, self._ready):
                browser_guard.check_host(request, self._host_names)
                browser_guard.check_same_origin(request)
                request[_CALLER] = await self._authenticator.authenticate(request)
            response = await handler(request)
        except web.HTTPError as error:
            response = _error(
                error.status, error.reason.upper().replace(" ", "_"), error.text or error.reason
            )
            response.headers.update(
                {name: error.headers[name] for name in ("Allow", "WWW-Authenticate") if name in error.headers}
            )
        except (msgspec.DecodeError, UnicodeError) as error:
            response = _error(400, "BAD_REQUEST", str(error))
        except KafkaError as error:
            status = _STATUS_BY_ERROR.get(error.code, 503 if error.retriable else 400)
            name = error.code.name.upper()
            response = _error(status, name, error.message or name.replace("_", " ").capitalize())
        except AuditBudgetExceeded as error:
            response = _error(429, "TOO_MANY_REQUESTS", str(error))
        except Unavailable as error:
            response = _error(503, "UNAVAILABLE", str(error))
        response.headers.update(browser_guard.RESPONSE_HEADERS)
        return response

    async def _limited(
        self,
        ledger: Ledger,
        handler: Callable[[Client, web.Request], Awaitable[web.Response]],
        request: web.Request,
    ) -> web.StreamResponse:
        """Run the handler and send its response, both within the caller's share of requests."""
        await request.read()  # First, so that a client that sends its body slowly holds no slot.
        caller, accounts = request[_CALLER], self._access.ledger
        if accounts.is_tenant(caller.owner) and not accounts.share(Resource.CONNECTIONS, caller.owner):
            raise web.HTTPForbidden(text=f"{caller.principal} is evicted")
        if reason := ledger.refusal(Resource.ADMIN_REQUESTS, caller.owner):
            raise web.HTTPTooManyRequests(text=f"{reason}; try again")
        ledger.charge(Resource.ADMIN_REQUESTS, caller.owner, 1)
        self.serving.add(request.protocol)
        try:
            transport = BrokerTransport(self._context, request[_CALLER])
            client = Client(transport, [THIS_NODE], client_id="sealog-console", retry_s=RETRY_S)
            return await _send(request, await handler(client, request))
        finally:
            self.serving.discard(request.protocol)
            ledger.charge(Resource.ADMIN_REQUESTS, caller.owner, -1)

    async def _live(self, _: web.Request) -> web.Response:
        return _json({"live": True})

    async def _ready(self, _: web.Request) -> web.Response:
        monitor = self._context.monitor
        monitor.refresh(READINESS_MAX_AGE_MS)
        kinds = list(dict.fromkeys(problem.kind for problem in monitor.problems.active))
        return _json(
            {"ready": monitor.ready, "phase": monitor.phase, "problems": kinds}, 200 if monitor.ready else 503
        )

    async def _metrics(self, client: Client, request: web.Request) -> web.Response:
        visibility = Visibility(self._context.security.authenticator.access.authorizer, request[_CALLER])
        return web.Response(
            body=await self._exporter.scrape(client, visibility),
            headers={"Content-Type": CONTENT_TYPE_PLAIN_0_0_4},
        )

    async def _api(
        self, path: str, operation: api.Operation, client: Client, request: web.Request
    ) -> web.Response:
        request[api.SCANNER] = self._scanners.of(request[_CALLER].owner)
        if request.method == "GET":
            return _json(await operation(client, request))
        # A node does not audit the requests that it gets from its peers, so the change is recorded here.
        audit = self._context.security.authenticator.access.audit
        caller, name = request[_CALLER], f"{request.method} {request.path}"
        change_id = audit.change(caller, name, await api.audited_body(path, request))
        try:
            result = await operation(client, request)
        except Exception as error:
            audit.result(caller, name, change_id, loggable(f"failed: {error}"))
            raise
        audit.result(caller, name, change_id, "done")
        return _json({} if result is None else result)

    async def _static(self, request: web.Request) -> web.Response:
        name = request.match_info.get("name", "index.html")
        if name not in self._files:
            raise web.HTTPNotFound
        return web.Response(
            body=self._files[name], content_type=_CONTENT_TYPES[name.rpartition(".")[2]], charset="utf-8"
        )


async def serve(listening: socket.socket, context: HttpContext) -> Callable[[], Awaitable[None]]:
    """Serve HTTP on a listening socket. Returns the function that stops it."""
    application = AdminApplication(context)
    runner = web.AppRunner(
        application.app, logger=_server_log, access_log=None, shutdown_timeout=0.5, keepalive_timeout=75
    )
    await runner.setup()
    http = runner.server
    assert http is not None

    def accept() -> asyncio.Protocol:
        connections = [one for one in http.connections if one.connected]
        idle = [one for one in connections if one not in application.serving]
        for oldest in idle[: max(len(connections) + 1 - MAX_CONNECTIONS, 0)]:
            # Closing the oldest, instead of refusing the newest, keeps idle sockets from locking out health checks.
            _abort(oldest)
        return http()

    tls = context.security.tls
    server: asyncio.Server | TlsServer
    if tls is None:
        server = await asyncio.get_running_loop().create_server(accept, sock=listening)
    else:
        server = TlsServer(
            listening, accept, tls.current, max_handshakes=MAX_CONNECTIONS, handshake_s=TLS_HANDSHAKE_S
        )

    async def stop() -> None:
        if isinstance(server, TlsServer):
            await server.close()
        else:
            server.close()
        application.close()
        await runner.cleanup()

    return stop
