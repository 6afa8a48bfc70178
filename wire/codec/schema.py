"""Describes the fields of each message version, by inspecting kio's generated classes.

A schema module is imported when its version is first used, which keeps start-up fast.
"""

from __future__ import annotations

import dataclasses
import importlib
import importlib.util
from functools import cache
from types import EllipsisType, ModuleType, NoneType, UnionType
from typing import Any, Final, Literal, TypeAlias, get_args, get_origin

from wire.apis import APIS

Kind = Literal["request", "response"]

EntityClass: TypeAlias = Any
"""A generated message class, whole or nested. (`type[Any]` is not Hashable to the type checker.)"""

MISSING: Final = dataclasses.MISSING


class UnknownMessage(LookupError):
    """No message of this API, version and name exists."""


@dataclasses.dataclass(frozen=True, slots=True)
class FieldSchema:
    """One field of a message. Untagged fields are encoded in the order of `fields_of`."""

    name: str
    kafka_type: str
    """Kafka's name of the (item) type; "entity" for a nested message."""
    entity: EntityClass | None
    is_array: bool
    nullable: bool
    tag: int | None
    default: Any
    """MISSING if the schema has no default."""


@cache
def message_module(api_key: int, version: int, kind: Kind) -> ModuleType:
    """The generated module of one message version. Raises UnknownMessage."""
    spec = APIS.get(api_key)
    if spec is None or not spec.serves(version):
        raise UnknownMessage(f"API {api_key} version {version} is not served")
    module = importlib.import_module(f"kio.schema.{spec.module}.v{version}.{kind}")
    if (spec.name, kind) == ("DescribeTransactions", "response"):
        # Kafka sends -1 when no transaction is open. kio reads that as None only if the field's type allows None.
        # Change a private copy, because kio caches a reader per class and other code may have used the original.
        source = module.__spec__
        assert source is not None
        assert source.loader is not None
        module = importlib.util.module_from_spec(source)
        source.loader.exec_module(module)
        module.TransactionState.__dataclass_fields__["transaction_start_time"].type |= None
    return module


@cache
def message_class(api_key: int, version: int, kind: Kind, name: str | None = None) -> EntityClass:
    """Return the nested class called `name`, or the class of the whole message. Raises UnknownMessage."""
    module = message_module(api_key, version, kind)
    for candidate in vars(module).values():
        if (
            isinstance(candidate, type)
            and candidate.__module__ == module.__name__
            and (candidate.__name__ == name if name else candidate.__dict__["__type__"].name == kind)
        ):
            return candidate
    raise UnknownMessage(f"{module.__name__} has no {name}")


@cache
def fields_of(entity: EntityClass) -> tuple[FieldSchema, ...]:
    """The fields of a generated message class, in its order."""
    return tuple(_field_schema(field) for field in dataclasses.fields(entity))


def _field_schema(field: dataclasses.Field[Any]) -> FieldSchema:
    inner: Any = field.type
    nullable = False
    if get_origin(inner) is UnionType:
        (inner,) = (part for part in get_args(inner) if part is not NoneType)
        nullable = True
    is_array = get_origin(inner) is tuple
    if is_array:
        inner, rest = get_args(inner)
        if not isinstance(rest, EllipsisType):
            raise TypeError(f"{field.name} is a tuple of fixed length")
    entity: EntityClass = inner if dataclasses.is_dataclass(inner) else None
    return FieldSchema(
        name=field.name,
        kafka_type="entity" if entity is not None else field.metadata["kafka_type"],
        entity=entity,
        is_array=is_array,
        nullable=nullable,
        tag=field.metadata.get("tag"),
        default=field.default,
    )
