"""Decodes records for a table, in Spark's Python workers. Needs no JVM.

Spark must know a query's columns before it runs, but only the records say which schemas they have. A task therefore
decodes into the table's present `Layout`, and reports a `Finding` if that is not enough. The driver then widens the
layout with `evolve`, and runs the query again.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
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
    without_defaults,
)
from pyspark_sealog.formats.values import VALUE_ERRORS
from pyspark_sealog.formats.widening import child, entries
from pyspark_sealog.tables.keys import json_key_id, key_ids
from pyspark_sealog.tables.layout import Layout
from pyspark_sealog.tables.settings import REGISTRY_FORMATS, Format, TableSettings
from wire.schemas.errors import DecodeError, SchemaError
from wire.schemas.registry import schema_id_of

_UNAVAILABLE: Final = b"__debezium_unavailable_value"
_INCOMPLETE: Final = "the event lacks an unchanged TOAST value; set REPLICA IDENTITY FULL on the source table"
_MEMBERS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw] | None)
_REJECT_HINT: Final = "--reject-schema ID makes the records of a schema dead letters"
_NO_ENVELOPE: Final = (
    "--mode cdc needs Debezium's envelope with the fields op and after. "
    f"--mode upsert takes events that are already unwrapped, and {_REJECT_HINT}"
)


class Finding(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the driver must know about the keys or the values of some records."""

    side: str
    shape: Shape = NULL
    """A shape that the layout does not hold."""
    schema_id: int | None = None
    """The schema that has this shape or this problem."""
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
    written: list[Written] = field(default_factory=list)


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
            notes.written = [Written(Shape("bytes"), list(range(len(data))), data)]
        else:
            groups = self._as_written(data, notes)
            notes.findings += [
                Finding(notes.side, one.shape, self._schema_id(data, one, notes))
                for one in groups
                if not holds(shape, one.shape)
            ]
            notes.written = [one for one in groups if holds(shape, one.shape)]
        # A default would make a row depend on whether it was written before or after its column was added.
        return assemble(notes.written, without_defaults(shape), len(data), notes.failures)

    def _as_written(self, data: pa.Array, notes: _Notes) -> list[Written]:
        registry = self._registries.get(notes.side)
        split = (
            registry.split if registry else partial(connect.split, rejected=self._settings.rejected_schemas)
        )
        try:
            groups = decode_as_written(data.to_pylist(), split, notes.failures)
        except SchemaError as error:
            notes.findings.append(Finding(notes.side, problem=f"{error}. {_REJECT_HINT}"))
            return []
        if notes.side == "value" and self._settings.mode == "cdc":
            notes.findings += [
                Finding(notes.side, schema_id=self._schema_id(data, one, notes), problem=_NO_ENVELOPE)
                for one in groups
                if one.shape != NULL and _row_shape(one.shape) == NULL
            ]
            groups = [_rows_after_change(one, notes) for one in groups if _row_shape(one.shape) != NULL]
        if registry and registry.unknown:
            notes.findings.append(Finding(notes.side, unknown_id=min(registry.unknown)))
        if notes.side == "key" and self._settings.is_keyed:
            return groups  # A key stays the same key if a field is renamed, or added with a default.
        return [group._replace(shape=by_name_only(group.shape)) for group in groups]

    def _schema_id(self, data: pa.Array, group: Written, notes: _Notes) -> int | None:
        id_of = schema_id_of if notes.side in self._registries else connect.schema_id_of
        return id_of(data[group.rows[0]].as_py()) if group.rows else None

    def _json_texts(self, data: pa.Array, notes: _Notes) -> Iterator[str | None]:
        for row, text in enumerate(data.to_pylist()):
            try:
                yield None if text is None else self._json_text(text, row, notes)
            except (DecodeError, ValueError, RecursionError) as error:
                notes.failures[row] = str(error)
                yield None

    def _json_text(self, text: bytes, row: int, notes: _Notes) -> str | None:
        members = _members(text)
        if members and _is_envelope(members) and notes.side not in self._keep_envelope:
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
            shape = self._shapes["key"]  # Unlike the stored keys, their ids need the defaults.
            return key_ids(assemble(notes.written, shape, len(keys), notes.failures), shape)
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


def _is_envelope(members: dict[str, Any]) -> bool:
    return members.keys() == {"schema", "payload"} and bytes(members["schema"]).startswith((b"{", b"null"))


def _row_shape(event: Shape) -> Shape:
    """Return the shape of `after` in Debezium's envelope, or NULL for any other shape."""
    fields = {one.name: one.shape for one in event.fields}
    is_event = fields.get("op", NULL).kind == "string" and fields.get("after", NULL).kind == "record"
    return fields["after"] if is_event else NULL


def _unavailable(values: pa.Array, shape: Shape) -> list[int]:
    """Return the indices of the values that contain Debezium's placeholder."""
    if shape.kind in ("string", "bytes"):
        return list(pc.indices_nonzero(pc.equal(values.cast(pa.binary()), _UNAVAILABLE)).to_pylist())
    if shape.kind in ("array", "map"):
        offsets, parts = entries(values)
        inside = _unavailable(parts[0], shape.fields[0].shape)
        return [int(after) - 1 for after in np.searchsorted(offsets.to_numpy(), inside, "right")]
    return [at for one in shape.fields for at in _unavailable(child(values, one.name), one.shape)]


def _rows_after_change(events: Written, notes: _Notes) -> Written:
    """Return the `after` of Debezium's change events. The deletes are left out, so that they become tombstones."""
    shape, after = _row_shape(events.shape), child(events.values, "after")
    notes.failures |= {events.rows[at]: _INCOMPLETE for at in _unavailable(after, shape)}
    changes = zip(
        child(events.values, "op").to_pylist(), after.is_valid().to_pylist(), events.rows, strict=True
    )
    is_event = events.values.is_valid().to_pylist()
    kept = [at for at, change in enumerate(changes) if is_event[at] and _has_row(*change, notes)]
    return Written(shape, [events.rows[at] for at in kept], after.take(pa.array(kept, pa.int64())))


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
        ids = sorted({f"{one.schema_id} ({one.shape.name or one.side})" for one in findings if one.schema_id})
        new = f". The new schema ids are {', '.join(ids)}" if ids else ""
        raise TableError(f"topic {settings.topic}: {error}{new}") from None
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
    for (symbol, number), (following, other_number) in itertools.pairwise(shape.symbols):
        if symbol == following:
            raise SchemaError(
                f"the enum symbol {symbol} has the numbers {number} and {other_number}, "
                f"so keys cannot be compared. {_REJECT_HINT}"
            )
    seen: dict[str, Field] = {}
    for one in shape.fields:
        if (other := seen.setdefault(one.name.lower(), one)) is not one:
            raise SchemaError(
                f"{shape.label} has the fields {other.name} and {one.name}, which a table cannot tell apart. "
                f"{_REJECT_HINT}"
            )
        _check_names(one.shape)
