"""DescribeClientQuotas (key 48) and AlterClientQuotas (key 49; KIP-546)."""

from __future__ import annotations

from operator import attrgetter
from typing import Any, Final

from broker.api.security.changes import READ_COST_US, WRITE_COST_US, answer_when_durable, check_room, write
from broker.controller.controller import Controller
from broker.net.call import Call, Steps, error_fields, stepwise
from broker.security import records
from broker.security.quotas import DEFAULT, QuotaEntity, QuotaKind
from txn.ledger import UNLIMITED, Resource
from wire.errors import ErrorCode, KafkaError
from wire.request_types import AlterClientQuotasRequest, DescribeClientQuotasRequest

ENTITY_TYPES: Final = ("user", "client-id")
"""In the order of the fields of `QuotaEntity`."""
MAX_NAME_CHARS: Final = 1_024
MIN_REQUEST_PERCENTAGE: Final = 0.001
_EXACT, _DEFAULT, _ANY = 0, 1, 2
"""The match types of a filter."""


@stepwise
def describe(node: Controller, call: Call, request: DescribeClientQuotasRequest) -> Steps[None]:
    components = {one.entity_type: one for one in request.components}
    if len(components) < len(request.components) or not all(map(_is_valid, request.components)):
        call.answer(
            **error_fields(
                _invalid("a filter names each entity type once, and a name only to match it exactly")
            )
        )
        return
    # Kafka's tools ask for "ip" as well. No such quota can be set here, so none is found.
    if not components.keys() <= {*ENTITY_TYPES, "ip"}:
        call.answer(**error_fields(KafkaError(ErrorCode.unsupported_version, "unknown entity type")))
        return
    entries = []
    for entity, limits in records.all_quotas(node.store):
        yield READ_COST_US
        parts = {kind: name for kind, name in zip(ENTITY_TYPES, entity, strict=True) if name is not None}
        if request.strict and parts.keys() != components.keys():
            continue
        if all(kind in parts and _matches(one, parts[kind]) for kind, one in components.items()):
            entries.append(
                {
                    "entity": [
                        {"entity_type": kind, "entity_name": name or None}
                        for kind, name in sorted(parts.items())
                    ],
                    "values": [{"key": key, "value": value} for key, value in sorted(limits.items())],
                }
            )
    call.answer(entries=entries, error_message=None)


def _is_valid(component: Any) -> bool:
    return component.match_type in (_EXACT, _DEFAULT, _ANY) and (component.match is None) is (
        component.match_type != _EXACT
    )


def _matches(component: Any, name: str) -> bool:
    if component.match_type == _EXACT:
        return name != DEFAULT and name == component.match
    return bool(component.match_type == _ANY or name == DEFAULT)


@stepwise
def alter(node: Controller, call: Call, request: AlterClientQuotasRequest) -> Steps[None]:
    seen: set[QuotaEntity] = set()
    results = []
    for entry in request.entries:
        error = None
        try:
            entity = _entity(entry.entity)
            if entity in seen:
                raise _invalid("the entity is changed twice in one request")
            seen.add(entity)
            before = records.get_quotas(node.store, entity)
            after = _changed(entity, before, entry.ops)
            if after and not before:
                check_room(node, records.QUOTAS, node.config.limits.quotas, "quotas")
            if not request.validate_only:
                write(node, records.put_quotas(entity, after))
        except KafkaError as refused:
            error = refused
        ordered = sorted(entry.entity, key=attrgetter("entity_type"))
        parts = [{"entity_type": one.entity_type, "entity_name": one.entity_name} for one in ordered]
        results.append({"entity": parts, **error_fields(error)})
        yield WRITE_COST_US
    yield from answer_when_durable(node, call, "entries", results)


def _entity(parts: Any) -> QuotaEntity:
    names = {one.entity_type: one.entity_name for one in parts}
    if not names or len(names) < len(parts) or not names.keys() <= set(ENTITY_TYPES):
        raise _invalid("a quota is for a user, a client-id, or one of each")
    if any(name is not None and not 0 < len(name) <= MAX_NAME_CHARS for name in names.values()):
        raise _invalid(f"an entity name has 1 to {MAX_NAME_CHARS} characters")
    return QuotaEntity(*((names[kind] or DEFAULT) if kind in names else None for kind in ENTITY_TYPES))


def _changed(entity: QuotaEntity, before: dict[str, float], ops: Any) -> dict[str, float]:
    if len({op.key for op in ops}) < len(ops):
        raise _invalid("a quota is changed twice in one request")
    after = dict(before)
    for op in ops:
        is_share = op.key in list(Resource)
        if not is_share and op.key not in list(QuotaKind):
            raise _invalid(f"unknown quota {op.key!r}; sealog has {', '.join([*QuotaKind, *Resource])}")
        if op.remove:
            after.pop(op.key, None)
        elif is_share:
            if entity.client_id is not None or not (0 <= op.value <= UNLIMITED and op.value.is_integer()):
                raise _invalid(
                    f"a share of {op.key} is a whole number, and applies to a user without a client id"
                )
            after[op.key] = float(op.value)
        elif op.key == QuotaKind.REQUEST_TIME and not MIN_REQUEST_PERCENTAGE <= op.value < 1 << 63:
            raise _invalid(f"{op.key} must be at least {MIN_REQUEST_PERCENTAGE}")
        elif op.key != QuotaKind.REQUEST_TIME and not (1 <= op.value <= 1 << 63 and op.value.is_integer()):
            raise _invalid(f"{op.key} must be a positive whole number")
        else:
            after[op.key] = float(op.value)
    return after


def _invalid(message: str) -> KafkaError:
    return KafkaError(ErrorCode.invalid_request, message)
