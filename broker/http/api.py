"""The JSON admin API under /api/v1. Each route calls one operation of `broker.admin`.

Group and transactional ids may contain any character, so they travel in the query string or the body, not the path.
"""

from __future__ import annotations

import base64
from collections.abc import Awaitable, Callable
from typing import Annotated, Final, Literal, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from broker.admin import groups, overview, records, topics, transactions
from wire.admin import layouts
from wire.client.routing import Client

T = TypeVar("T")
Operation = Callable[[Client, web.Request], Awaitable[object]]

PREVIEW_BYTES: Final = 16 << 10
"""Longer keys, values and header values are cut."""
MAX_HEADERS: Final = 100

Index = Annotated[int, Meta(ge=0, lt=1 << 31)]
Name = Annotated[str, Meta(min_length=1, max_length=8_000)]


class _Input(Struct, forbid_unknown_fields=True):
    pass


class _Messages(_Input):
    partition: Index = 0
    offset: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] | None = None
    limit: Annotated[int, Meta(ge=1, le=500)] = 50


class _Why(_Input):
    partition: Index | None = None


class _Group(_Input):
    name: Name


class _Abort(_Input):
    transactional_id: Name
    sequence: int | None = None


class Payload(Struct):
    """A key or value as JSON can carry it. `size` is the full length in bytes, also when `data` was cut."""

    encoding: Literal["text", "base64"]
    data: str
    size: int
    truncated: bool


def payload(data: bytes | None) -> Payload | None:
    """Represent bytes as text if they are UTF-8 without NUL, and otherwise in Base64."""
    if data is None:
        return None
    shown, truncated = data[:PREVIEW_BYTES], len(data) > PREVIEW_BYTES
    try:
        text = shown.decode()
    except UnicodeDecodeError as error:
        cut_inside_character = truncated and error.reason == "unexpected end of data"
        text = shown[: error.start].decode() if cut_inside_character else "\0"
    if "\0" in text:
        return Payload("base64", base64.b64encode(shown).decode(), len(data), truncated)
    return Payload("text", text, len(data), truncated)


def _query(request: web.Request, kind: type[T]) -> T:
    return msgspec.convert(dict(request.query), kind, strict=False)


async def _body(request: web.Request, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except RecursionError:
        raise web.HTTPBadRequest(text="the JSON body is nested too deeply") from None


def _topic(request: web.Request) -> str:
    return msgspec.convert(request.match_info["topic"], layouts.Name)


async def _messages(client: Client, request: web.Request) -> object:
    query = _query(request, _Messages)
    page = await records.read_page(client, _topic(request), query.partition, query.offset, query.limit)
    messages = [
        msgspec.structs.asdict(one)
        | {
            "key": payload(one.key),
            "value": payload(one.value),
            "headers": [(name[:PREVIEW_BYTES], payload(value)) for name, value in one.headers[:MAX_HEADERS]],
        }
        for one in page.messages
    ]
    return msgspec.structs.asdict(page) | {"messages": messages}


async def _abort(client: Client, request: web.Request) -> object:
    body = await _body(request, _Abort)
    return await transactions.abort_transaction(client, body.transactional_id, body.sequence)


def _change_layout(kind: type[layouts.Split | layouts.Merge | layouts.Seal]) -> Operation:
    async def change(client: Client, request: web.Request) -> object:
        fields = await _body(request, dict[str, object])
        change: layouts.Request = msgspec.convert({**fields, "topic": _topic(request)}, kind)
        return await topics.layout(client, change)

    return change


ROUTES: Final[dict[tuple[str, str], Operation]] = {
    ("GET", "cluster"): lambda client, _: overview.describe_cluster(client),
    ("GET", "topics"): lambda client, _: topics.list_topics(client),
    ("GET", "topics/{topic}"): lambda client, request: topics.describe_topic(client, _topic(request)),
    ("GET", "topics/{topic}/messages"): _messages,
    ("GET", "topics/{topic}/why"): lambda client, request: transactions.why_stuck(
        client, _topic(request), _query(request, _Why).partition
    ),
    ("GET", "topics/{topic}/segments"): lambda client, request: topics.layout(
        client, layouts.Describe(topic=_topic(request))
    ),
    ("POST", "topics/{topic}/split"): _change_layout(layouts.Split),
    ("POST", "topics/{topic}/merge"): _change_layout(layouts.Merge),
    ("POST", "topics/{topic}/seal"): _change_layout(layouts.Seal),
    ("GET", "groups"): lambda client, _: groups.list_groups(client),
    ("GET", "group"): lambda client, request: groups.describe_group(client, _query(request, _Group).name),
    ("GET", "transactions"): lambda client, _: transactions.list_transactions(client),
    ("POST", "transactions/abort"): _abort,
}
"""By HTTP method and path below /api/v1/."""
