"""Decodes records for a table, in Spark's Python workers. Needs no JVM.

Spark must know a query's columns before it runs, but only the records say which schemas they have. A task therefore
decodes into the table's present `Layout`, and reports a `Finding` if that is not enough. The driver then widens the
layout with `evolve`, and runs the query again.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from pyspark_sealog.errors import TableError
from pyspark_sealog.formats import connect
from pyspark_sealog.formats.decoder import Failures, RegisteredSchemas, Written, assemble, decode_as_written
from pyspark_sealog.formats.shapes import (
    NULL,
    Field,
    Shape,
    arrow_type,
    branches,
    by_name_only,
    common_kind,
    holds,
    merge,
    record_of,
)
from pyspark_sealog.formats.values import VALUE_ERRORS
from pyspark_sealog.formats.widening import child
from pyspark_sealog.tables.keys import json_key_id, key_ids
from pyspark_sealog.tables.layout import Layout
from pyspark_sealog.tables.settings import REGISTRY_FORMATS, Format, TableSettings
from wire.schemas.errors import DecodeError, SchemaError

_UNAVAILABLE: Final = b"__debezium_unavailable_value"
_INCOMPLETE: Final = "the event lacks an unchanged TOAST value; set REPLICA IDENTITY FULL on the source table"
_MEMBERS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw] | None)
_REJECT_HINT: Final = "--reject-schema ID makes the records of a schema dead letters"


class Finding(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the driver must know about the keys or the values of some records."""

    side: str
    shape: Shape = NULL
    """A shape that the layout does not hold."""
    unknown_id: int | None = None
    problem: str | None = None
    """Why the job must stop."""


@dataclass(slots=True)
class _Notes:
    """What was noticed in the keys or the values of one Arrow batch."""

    side: str
    failures: Failures = field(default_factory=dict)
    findings: list[Finding] = field(default_factory=list)
    truncates: list[int] = field(default_factory=list)


class RecordDecoder:
    """Turns batches with the columns key, value, partition, offset and timestamp into batches of the shape `output`.

    Args:
        settings: The formats and the mode.
        layout: The shapes to decode into.
        keep_envelope: The sides, "key" or "value", whose JSON schema describes Kafka Connect's envelope itself.
    """

    def __init__(self, settings: TableSettings, layout: Layout, keep_envelope: Collection[str] = ()) -> None:
        self._settings = settings
        self._keep_envelope = keep_envelope
        self._formats = {"key": settings.key, "value": settings.value}
        self._shapes = {
            "key": _shape(settings.key, layout.key),
            "value": _shape(settings.value, layout.value),
        }
        self._registries = {
            side: RegisteredSchemas(settings.registry(), format_.name, settings.rejected_schemas)
            for side, format_ in self._formats.items()
            if format_.name in REGISTRY_FORMATS
        }
        kinds = {
            "partition": "int",
            "offset": "long",
            "timestamp": "timestamp",
            "key_id": "bytes",
            "error": "string",
            "raw_key": "bytes",
            "raw_value": "bytes",
            "findings": "bytes",
        }
        shapes = self._shapes | {name: Shape(kind) for name, kind in kinds.items()}
        self.output = record_of(Field(name, shape) for name, shape in shapes.items())
        """A valid record has no `error`. Its `value` is null if it deletes its key. JSON is checked, but still text."""

    def decode(self, records: pa.RecordBatch) -> pa.RecordBatch:
        """Raises RegistryError if the registry is unreachable or refuses a request."""
        count, settings = len(records), self._settings
        of_keys, of_values = _Notes("key"), _Notes("value")
        keys, values = self._column(records["key"], of_keys), self._column(records["value"], of_values)
        ids = self._key_ids(keys, of_keys) if settings.is_keyed else pa.nulls(count, pa.binary())
        errors: list[str | None] = [None] * count
        for notes in (of_values, of_keys):
            for row, message in notes.failures.items():
                errors[row] = f"{notes.side}: {message}"
        error = pa.array(errors, pa.string())
        raw = [records["key"], records["value"]]
        if "json" not in (settings.key.name, settings.value.name):  # Spark may still find fault with JSON.
            raw = [pc.if_else(error.is_valid(), column, None) for column in raw]
        columns = [
            keys,
            values,
            records["partition"],
            records["offset"],
            records["timestamp"],
            ids,
            error,
            *raw,
        ]
        findings = of_keys.findings + of_values.findings
        if of_values.truncates and not settings.ignore_truncates:
            problem = (
                "the source table was truncated. Start a new table, or keep the rows with --ignore-truncates"
            )
            findings.append(
                Finding("value", problem=f"at {_place(records, of_values.truncates[0])}, {problem}")
            )
        elif of_values.truncates:
            columns = [column.take(np.delete(np.arange(count), of_values.truncates)) for column in columns]
        reports: list[bytes | None] = [None] * len(columns[0])
        if findings and reports:
            reports[0] = msgspec.json.encode(list(dict.fromkeys(findings)))
        columns.append(pa.array(reports, pa.binary()))
        return pa.RecordBatch.from_arrays(columns, schema=pa.schema(arrow_type(self.output)))

    def _column(self, data: pa.Array, notes: _Notes) -> pa.Array:
        format_, shape = self._formats[notes.side], self._shapes[notes.side]
        if format_.name == "binary":
            return data
        if format_.name == "json":
            return pa.array(list(self._json_texts(data, notes)), pa.string())
        if format_.name == "string":
            groups = [Written(Shape("bytes"), list(range(len(data))), data)]
        else:
            groups = self._as_written(data, notes)
            notes.findings += [
                Finding(notes.side, one.shape) for one in groups if not holds(shape, one.shape)
            ]
            groups = [one for one in groups if holds(shape, one.shape)]
        return assemble(groups, shape, len(data), notes.failures)

    def _as_written(self, data: pa.Array, notes: _Notes) -> list[Written]:
        registry = self._registries.get(notes.side)
        try:
            groups = decode_as_written(
                data.to_pylist(), registry.split if registry else connect.split, notes.failures
            )
            if notes.side == "value" and self._settings.mode == "cdc":
                groups = [_rows_after_change(group, notes) for group in groups if group.shape != NULL]
        except SchemaError as error:
            notes.findings.append(
                Finding(notes.side, problem=f"{error}. {_REJECT_HINT}" if registry else str(error))
            )
            return []
        if registry and registry.unknown:
            notes.findings.append(Finding(notes.side, unknown_id=min(registry.unknown)))
        if notes.side == "key" and self._settings.is_keyed:
            return groups  # A key stays the same key if a field is renamed, or added with a default.
        # A default would make a row depend on whether it was written before or after its column was added.
        return [group._replace(shape=by_name_only(group.shape)) for group in groups]

    def _json_texts(self, data: pa.Array, notes: _Notes) -> Iterator[str | None]:
        for row, text in enumerate(data.to_pylist()):
            try:
                yield None if text is None else self._json_text(text, row, notes)
            except (DecodeError, ValueError, RecursionError) as error:
                notes.failures[row] = str(error)
                yield None

    def _json_text(self, text: bytes, row: int, notes: _Notes) -> str | None:
        members = _members(text)
        if members and members.keys() == {"schema", "payload"} and notes.side not in self._keep_envelope:
            text = bytes(members["payload"])
            if (members := _members(text)) is None:
                return None
        if members is None:
            raise DecodeError("not one JSON object")
        if notes.side == "value" and self._settings.mode == "cdc":
            text = bytes(members.get("after", b"null"))
            if not _has_row(json.loads(bytes(members.get("op", b"null"))), text != b"null", row, notes):
                return None
            if b'"%b"' % _UNAVAILABLE in text:
                raise DecodeError(_INCOMPLETE)
        return text.decode()

    def _key_ids(self, keys: pa.Array, notes: _Notes) -> pa.Array:
        for row in pc.indices_nonzero(keys.is_null()).to_pylist():
            notes.failures.setdefault(row, f"null, but {self._settings.mode} mode needs a key")
        if self._settings.key.is_self_describing:
            return key_ids(keys, self._shapes["key"])
        if self._settings.key.name != "json":
            return keys.cast(pa.binary())
        ids = keys.cast(pa.binary()).to_pylist()
        for row, text in enumerate(ids):
            try:
                ids[row] = text and json_key_id(text)
            except (*VALUE_ERRORS, RecursionError) as error:
                notes.failures[row] = f"cannot be compared: {error!r}"
        return pa.array(ids, pa.binary())


def _shape(format_: Format, stored: Shape) -> Shape:
    return stored if format_.is_self_describing else Shape("bytes" if format_.name == "binary" else "string")


def _place(records: pa.RecordBatch, row: int) -> str:
    return f"offset {records['offset'][row]} of partition {records['partition'][row]}"


def _members(text: bytes) -> dict[str, Any] | None:
    """Return the JSON text of each member of an object. Spark's parser would ignore whatever follows the object."""
    try:
        members: dict[str, Any] | None = _MEMBERS.decode(text)
    except msgspec.DecodeError as error:
        try:  # Like Spark, this slower parser also takes NaN and Infinity.
            members = {name: json.dumps(value).encode() for name, value in json.loads(text).items()}
        except (ValueError, AttributeError):
            raise DecodeError(f"not one JSON object: {error}") from error
    return members


def _rows_after_change(events: Written, notes: _Notes) -> Written:
    """Return the `after` of Debezium's change events. The deletes are left out, so that they become tombstones."""
    fields = {one.name: one.shape for one in events.shape.fields}
    if fields.get("op", NULL).kind != "string" or fields.get("after", NULL).kind != "record":
        raise SchemaError(
            f"--mode cdc needs Debezium's envelope with the fields op and after, but {events.shape.label} has "
            f"{', '.join(fields) or 'no fields'}; use --mode upsert for events that are already unwrapped"
        )
    after = child(events.values, "after")
    for one in fields["after"].fields:
        if one.shape.kind in ("string", "bytes"):
            unavailable = pc.equal(child(after, one.name).cast(pa.binary()), _UNAVAILABLE)
            notes.failures |= {
                events.rows[at]: _INCOMPLETE for at in pc.indices_nonzero(unavailable).to_pylist()
            }
    changes = zip(
        child(events.values, "op").to_pylist(), after.is_valid().to_pylist(), events.rows, strict=True
    )
    is_event = events.values.is_valid().to_pylist()
    kept = [at for at, change in enumerate(changes) if is_event[at] and _has_row(*change, notes)]
    return Written(fields["after"], [events.rows[at] for at in kept], after.take(pa.array(kept, pa.int64())))


def _has_row(operation: object, has_after: bool, row: int, notes: _Notes) -> bool:
    """Return whether a change event creates, updates or reads a row."""
    if operation in ("c", "u", "r") and has_after:
        return True
    if operation == "t":
        notes.truncates.append(row)
    elif operation != "d":
        notes.failures[row] = f"not a change event with a row (its op is {operation!r:.20})"
    return False


def evolve(settings: TableSettings, layout: Layout, reports: Iterable[bytes]) -> Layout:
    """Return a layout that also holds the records for which tasks have set the column `findings` to `reports`.

    Raises:
        TableError: The job cannot store one of their schemas.
    """
    findings = [one for report in sorted(reports) for one in msgspec.json.decode(report, type=list[Finding])]
    try:
        key, value = (
            _evolve_side(stored, [one for one in findings if one.side == side], settings.mixed_types)
            for side, stored in (("key", layout.key), ("value", layout.value))
        )
    except SchemaError as error:
        raise TableError(f"topic {settings.topic}: {error}") from None
    return Layout(key, value)


def _evolve_side(stored: Shape, findings: list[Finding], mixed_types: bool) -> Shape:
    shapes = [shape for shape in dict.fromkeys([stored, *(one.shape for one in findings)]) if shape != NULL]
    merged = merge(*shapes)
    for one in findings:
        if one.problem is not None:
            raise SchemaError(one.problem)
        if one.unknown_id is not None and merged == NULL:
            raise SchemaError(
                f"the registry has the schema of no {one.side} so far, for example not id {one.unknown_id}. "
                f"Check its URL. {_REJECT_HINT}"
            )
    # One stray record must not turn all columns of a table into the branch of a union.
    declared = [branch.shape for shape in shapes if shape.kind == "union" for branch in shape.fields]
    if merged.kind == "union" and not mixed_types:
        for shape in shapes:
            if shape.kind != "union" and not any(common_kind(shape, branch) for branch in declared):
                raise SchemaError(
                    f"the {findings[0].side}s have the unrelated types "
                    f"{', '.join(branch.name for branch in branches(merged))}. "
                    f"--mixed-types gives each type a column, and {_REJECT_HINT}"
                )
    _check_names(merged)
    return merged


def _check_names(shape: Shape) -> None:
    seen: dict[str, Field] = {}
    for one in shape.fields:
        if (other := seen.setdefault(one.name.lower(), one)) is not one:
            raise SchemaError(
                f"{shape.label} has the fields {other.name} and {one.name}, which a table cannot tell apart. "
                f"{_REJECT_HINT}"
            )
        _check_names(one.shape)
