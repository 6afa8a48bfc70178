"""Decodes Avro payloads exactly as they were written.

fastavro does not say which branch of a union it has read, and passes logical types through `datetime`. It therefore
gets a *plain* schema with the same encoding: without logical types, and with each branch wrapped in a record whose
only field is named after the branch. A record adds no bytes.
"""

from __future__ import annotations

import itertools
import json
from typing import Any

from msgspec.structs import replace

from pyspark_sealog.formats.shapes import NULL, Default, Field, Shape, record_of, union_of
from pyspark_sealog.formats.values import (
    LOGICAL_TYPES,
    VALUE_ERRORS,
    Mapped,
    WriterSchema,
    mapped_array,
    mapped_decimal,
    mapped_map,
    mapped_struct,
)
from pyspark_sealog.formats.widening import default_of
from wire.schemas import avro
from wire.schemas.errors import SchemaError
from wire.schemas.registry import Schema


def writer_schema(schema: Schema) -> WriterSchema:
    """Raises SchemaError if the schema is invalid or recursive."""
    parsed, named = avro.parse(schema)
    translator = _Translator(named)
    plain, mapped = translator.translate(parsed, ())
    if plain == "bytes":
        return WriterSchema(
            mapped.shape, mapped.apply
        )  # Confluent's serializers write no length for this schema.
    # fastavro would parse any schema but a record again for each payload.
    decode = avro.decoder(Schema("avro", json.dumps(translator.record([{"name": "value", "type": plain}]))))
    return WriterSchema(mapped.shape, lambda payload: mapped.apply(decode(payload)["value"]))


class _Translator:
    def __init__(self, named: dict[str, Any]) -> None:
        self._named = named
        self._names = (f"Type{number}" for number in itertools.count())

    def record(self, fields: list[dict[str, Any]]) -> dict[str, Any]:
        return {"type": "record", "name": next(self._names), "fields": fields}

    def translate(self, schema: Any, parents: tuple[str, ...]) -> tuple[Any, Mapped]:
        """Return the plain schema, and how its values map to Arrow. `parents` names the enclosing records."""
        if isinstance(schema, list):
            return self._union(schema, parents)
        if isinstance(schema, str):
            schema = self._named.get(schema, {"type": schema})
        plain, mapped = self._stored(schema, parents)
        kind, logical = mapped.shape.kind, schema.get("logicalType") or schema.get("connect.name")
        if (kind, logical) == ("bytes", "decimal") and "precision" in schema:
            mapped = mapped_decimal(schema["precision"], schema.get("scale", 0))
        elif (kind, logical) in LOGICAL_TYPES:
            mapped = mapped.then(LOGICAL_TYPES[kind, logical])
        if schema["type"] in ("record", "error", "enum", "fixed"):
            aliases = tuple(alias.rpartition(".")[2] for alias in schema.get("aliases", ()))
            mapped = mapped._replace(shape=replace(mapped.shape, name=schema["name"], aliases=aliases))
        return plain, mapped

    def _stored(self, schema: dict[str, Any], parents: tuple[str, ...]) -> tuple[Any, Mapped]:
        match schema["type"]:
            case "record" | "error":
                return self._record(schema, parents)
            case "array":
                plain, mapped = self.translate(schema["items"], parents)
                return {"type": "array", "items": plain}, mapped_array(mapped)
            case "map":
                plain, mapped = self.translate(schema["values"], parents)
                return {"type": "map", "values": plain}, mapped_map(Mapped(Shape("string")), mapped)
            case "enum":
                plain = {"type": "enum", "name": next(self._names), "symbols": schema["symbols"]}
                return plain, Mapped(Shape("string"))
            case "fixed":
                plain = {"type": "fixed", "name": next(self._names), "size": schema["size"]}
                return plain, Mapped(Shape("bytes"))
        return schema["type"], Mapped(Shape(schema["type"]))

    def _record(self, schema: dict[str, Any], parents: tuple[str, ...]) -> tuple[Any, Mapped]:
        if schema["name"] in parents:
            raise SchemaError(f"Avro record {schema['name']} contains itself, which no Spark type can")
        plain_fields, fields, by_name = [], [], {}
        for one in schema["fields"]:
            name, given = one["name"], one.get("default")
            plain, mapped = self.translate(one["type"], (*parents, schema["name"]))
            plain_fields.append({"name": name, "type": plain, "given": given})
            default = _default(given, plain, mapped)
            fields.append(Field(name, mapped.shape, aliases=tuple(one.get("aliases", ())), default=default))
            by_name[name] = mapped
        return self.record(plain_fields), mapped_struct(record_of(fields), by_name)

    def _union(self, schemas: list[Any], parents: tuple[str, ...]) -> tuple[Any, Mapped]:
        translated = [self.translate(schema, parents) for schema in schemas]
        plain = [one for one, _ in translated]
        members = {index: mapped for index, (one, mapped) in enumerate(translated) if one != "null"}
        if len(members) <= 1:
            return plain, next(iter(members.values()), Mapped(NULL))
        shape = union_of(mapped.shape for mapped in members.values())
        names = dict(zip(members, (field.name for field in shape.fields), strict=True))
        for index, name in names.items():
            plain[index] = self.record([{"name": name, "type": plain[index]}]) | {"branch": name}
        return plain, mapped_struct(shape, {name: members[index] for index, name in names.items()})


def _default(given: Any, plain: Any, mapped: Mapped) -> Default | None:
    try:
        return default_of(mapped.apply(_from_json(given, plain)), mapped.shape)
    except (*VALUE_ERRORS, AttributeError):
        return (
            None  # Registries accept defaults that do not match their types, and the records are still valid.
        )


def _from_json(value: Any, plain: Any) -> Any:
    """Convert a default to what fastavro returns for the plain schema."""
    if value is None:
        return None
    match plain:
        case ["null", first, *_] | [first, *_]:
            return _from_json(value, first)
        case {"branch": name, "fields": [field]}:
            return {name: _from_json(value, field["type"])}
        case {"fields": fields}:
            return {
                one["name"]: _from_json(value.get(one["name"], one["given"]), one["type"]) for one in fields
            }
        case {"items": items}:
            return [_from_json(item, items) for item in value]
        case {"values": values}:
            return {key: _from_json(item, values) for key, item in value.items()}
        case "bytes" | {"type": "fixed"}:
            return value.encode("latin-1")
    return value
