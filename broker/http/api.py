"""The JSON admin API under /api/v1. Each route calls one operation of `broker.admin`.

Group and transactional ids may contain any character, so they travel in the query string or the body, not the path.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated, Final, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import asdict

from broker.admin import groups, overview, queues, records, security, seek, tenants, topics, transactions
from broker.admin.scan import Filter, Scanner
from broker.http.payloads import FULL_BYTES, PREVIEW_BYTES, shown
from broker.security.audit import REDACTED
from wire.admin import layouts
from wire.admin.inspection import Offset
from wire.client.metadata import TopicPartition
from wire.client.routing import Client
from wire.records.encoding import Record

T = TypeVar("T")
Operation = Callable[[Client, web.Request], Awaitable[object]]

SCANNER: Final[web.RequestKey[Scanner]] = web.RequestKey("scanner")
NEWEST_RECORDS: Final = 50

Index = Annotated[int, Meta(ge=0, lt=1 << 31)]
Name = Annotated[str, Meta(min_length=1, max_length=8_000)]
Text = Annotated[str, Meta(max_length=8_000)]
Count = Annotated[int, Meta(ge=1, lt=1 << 15)]


class _Input(Struct, forbid_unknown_fields=True):
    pass


class _Messages(_Input):
    partition: Index = 0
    offset: Offset | None = None
    limit: Annotated[int, Meta(ge=1, le=500)] = 50
    end: Offset | None = None
    key: str | None = None
    header: str | None = None
    text: str | None = None
    since_ms: Offset | None = None
    until_ms: Offset | None = None


class _Spans(_Input):
    partition: Index | None = None
    since_ms: Offset | None = None


class _Record(_Input):
    value: str | None
    key: str | None = None
    headers: tuple[tuple[str, str], ...] = ()
    partition: Index | None = None


class _NewTopic(_Input):
    name: layouts.Name
    partitions: Count = -1
    replication_factor: Count = -1
    settings: dict[Name, Text] | None = None


class _Tenant(_Input):
    name: Name


class _Eviction(_Tenant):
    block: bool = True


class _Growth(_Input):
    total: Count


class _Deletion(_Input):
    before: Name
    partition: Index | None = None


class _Seek(_Input):
    name: Name
    to: Name
    topic: layouts.Name | None = None
    partition: Index | None = None


class _Skip(_Input):
    name: Name
    topic: layouts.Name
    partition: Index
    offset: Offset | None = None


class _Moves(_Input):
    name: Name
    moves: Annotated[list[seek.Move], Meta(min_length=1)]


class _Password(_Input):
    name: Name
    password: Name


class _Why(_Input):
    partition: Index | None = None


class _Named(_Input):
    name: Name


class _Abort(_Input):
    transactional_id: Name
    sequence: int | None = None


def _query(request: web.Request, kind: type[T]) -> T:
    return msgspec.convert(dict(request.query), kind, strict=False)


async def _body(request: web.Request, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except RecursionError:
        raise web.HTTPBadRequest(text="the JSON body is nested too deeply") from None


def _topic(request: web.Request) -> str:
    return msgspec.convert(request.match_info["topic"], layouts.Name)


def _optional(value: T | None) -> list[T]:
    return [] if value is None else [value]


def _with_body(kind: type[T], operation: Callable[[Client, T], Awaitable[object]]) -> Operation:
    async def run(client: Client, request: web.Request) -> object:
        return await operation(client, await _body(request, kind))

    return run


def _on_topic(kind: type[T], operation: Callable[[Client, str, T], Awaitable[object]]) -> Operation:
    async def run(client: Client, request: web.Request) -> object:
        given = _query(request, kind) if request.method == "GET" else await _body(request, kind)
        return await operation(client, _topic(request), given)

    return run


def _reader(client: Client, request: web.Request) -> records.TopicReader:
    return records.TopicReader(client, request[SCANNER], _topic(request))


async def _messages(client: Client, request: web.Request) -> object:
    query = _query(request, _Messages)
    wanted = msgspec.convert(asdict(query), Filter)
    page = await _reader(client, request).page(query.partition, query.offset, query.limit, query.end, wanted)
    max_bytes = FULL_BYTES if query.limit == 1 else PREVIEW_BYTES
    return asdict(page) | {"messages": [shown(one, max_bytes) for one in page.messages]}


async def _newest(client: Client, request: web.Request) -> object:
    newest = await _reader(client, request).newest(NEWEST_RECORDS)
    return asdict(newest) | {"messages": [shown(one) for one in newest.messages]}


async def _produce(client: Client, topic: str, body: _Record) -> object:
    key, value = (None if text is None else text.encode() for text in (body.key, body.value))
    record = Record(key, value, [(name, text.encode()) for name, text in body.headers])
    partition, offset = await records.produce_one(client, topic, body.partition, record)
    return {"partition": partition, "offset": offset}


async def _delete_records(client: Client, topic: str, offsets: dict[int, int]) -> None:
    await seek.delete_records(
        client, {TopicPartition(topic, index): offset for index, offset in offsets.items()}
    )


async def _plan_seek(client: Client, request: web.Request) -> object:
    query = _query(request, _Seek)
    return await seek.plan_seek(
        client, query.name, query.to, _optional(query.topic), _optional(query.partition)
    )


async def _plan_reset(client: Client, request: web.Request) -> object:
    query = _query(request, _Seek)
    return await queues.plan_reset(
        client, query.name, query.to, _optional(query.topic), _optional(query.partition)
    )


async def _plan_skip(client: Client, request: web.Request) -> object:
    query = _query(request, _Skip)
    at = TopicPartition(query.topic, query.partition)
    plan = await seek.plan_skip(client, request[SCANNER], query.name, at, query.offset)
    return asdict(plan) | {"record": shown(plan.record)}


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
    ("POST", "topics"): _with_body(
        _NewTopic,
        lambda client, body: client.create_topic(
            body.name, body.partitions, body.replication_factor, body.settings
        ),
    ),
    ("POST", "topics/{topic}/settings"): _on_topic(dict[Name, Text | None], topics.alter_settings),
    ("POST", "topics/{topic}/partitions"): _on_topic(
        _Growth, lambda client, topic, body: topics.add_partitions(client, topic, body.total)
    ),
    ("POST", "topics/{topic}/delete"): _on_topic(
        _Input, lambda client, topic, _: topics.delete_topic(client, topic)
    ),
    ("GET", "topics/{topic}/delete-records"): _on_topic(
        _Deletion,
        lambda client, topic, query: seek.plan_deletion(
            client, topic, query.before, _optional(query.partition)
        ),
    ),
    ("POST", "topics/{topic}/delete-records"): _on_topic(dict[Index, Offset], _delete_records),
    ("GET", "topics/{topic}/newest"): _newest,
    ("GET", "topics/{topic}/spans"): _on_topic(
        _Spans,
        lambda client, topic, query: records.find_spans(client, topic, query.partition, query.since_ms),
    ),
    ("GET", "topics/{topic}/messages"): _messages,
    ("POST", "topics/{topic}/messages"): _on_topic(_Record, _produce),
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
    ("GET", "group"): lambda client, request: groups.describe_group(client, _query(request, _Named).name),
    ("GET", "group/seek"): _plan_seek,
    ("GET", "group/skip"): _plan_skip,
    ("POST", "group/offsets"): _with_body(
        _Moves, lambda client, body: seek.move_group(client, body.name, body.moves)
    ),
    ("POST", "group/delete"): _with_body(_Named, lambda client, body: groups.delete_group(client, body.name)),
    ("GET", "queues"): lambda client, _: queues.list_queues(client),
    ("GET", "queue"): lambda client, request: queues.describe_queue(client, _query(request, _Named).name),
    ("GET", "queue/reset"): _plan_reset,
    ("POST", "queue/reset"): _with_body(
        _Moves, lambda client, body: queues.reset_queue(client, body.name, body.moves)
    ),
    ("GET", "users"): lambda client, _: security.list_users(client),
    ("POST", "users"): _with_body(
        _Password, lambda client, body: security.set_password(client, body.name, body.password)
    ),
    ("POST", "users/delete"): _with_body(
        _Named, lambda client, body: security.delete_user(client, body.name)
    ),
    ("GET", "acls"): lambda client, _: security.list_acls(client),
    ("POST", "acls"): _with_body(
        list[security.NamedAcl],
        lambda client, body: security.add_acls(client, [one.to_acl() for one in body]),
    ),
    ("POST", "acls/delete"): _with_body(
        list[security.NamedAcl],
        lambda client, body: security.remove_acls(client, [one.to_acl() for one in body]),
    ),
    ("GET", "quotas"): lambda client, _: security.list_quotas(client),
    ("POST", "quotas"): _with_body(security.Quota, security.alter_quota),
    ("GET", "tenants"): lambda client, request: tenants.describe(client, request.query.get("name")),
    ("POST", "tenants/evict"): _with_body(
        _Eviction, lambda client, body: tenants.evict(client, body.name, block=body.block)
    ),
    ("POST", "tenants/readmit"): _with_body(_Tenant, lambda client, body: tenants.readmit(client, body.name)),
    ("GET", "transactions"): lambda client, _: transactions.list_transactions(client),
    ("POST", "transactions/abort"): _abort,
}
"""By HTTP method and path below /api/v1/."""

_PUBLIC_FIELDS: Final = {"users": {"name"}, "topics/{topic}/messages": {"partition"}}
"""For the routes whose bodies hold a password or a record: the only fields that the audit log may show."""


async def audited_body(path: str, request: web.Request) -> str:
    """The body of a change for the audit log. It is never cut, because padding could then hide what it changes."""
    if path not in _PUBLIC_FIELDS:
        return (await request.read()).decode()
    fields = await _body(request, dict[str, msgspec.Raw])
    public = _PUBLIC_FIELDS[path]
    return msgspec.json.encode(
        {name: value if name in public else REDACTED for name, value in fields.items()}
    ).decode()
