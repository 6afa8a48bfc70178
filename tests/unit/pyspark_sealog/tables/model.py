"""The table job's own decoding and conversion, with Arrow batches in place of Spark and a table format."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa

from pyspark_sealog.tables.decoding import RecordDecoder, evolve
from pyspark_sealog.tables.layout import TOMBSTONE, Layout
from pyspark_sealog.tables.settings import Format, TableSettings


class Decoded(NamedTuple):
    values: list[Any]
    errors: list[str | None]
    key_ids: list[bytes | None]


class ModelTable:
    """An append-only table of values, whose rows are converted whenever its layout grows."""

    def __init__(self, url: str, value: str, key: str = "binary", **settings: Any) -> None:
        options = {"kafka.bootstrap.servers": "h:1", "schema.registry.url": url}
        formats = [Format(name, "unused int" if name == "json" else None) for name in (key, value)]
        self._settings = TableSettings("t", options, key=formats[0], value=formats[1], **settings)
        self._layout = Layout()
        self._batches: list[pa.RecordBatch] = []

    def decode(self, values: Sequence[bytes | None], keys: Sequence[bytes | None] = ()) -> Decoded:
        batch = self._decode(values, keys or [b"key"] * len(values))
        return Decoded(plain_values(batch["value"]), batch["error"].to_pylist(), batch["key_id"].to_pylist())

    def stored_keys(self, keys: Sequence[bytes]) -> list[Any]:
        return plain_values(self._decode([None] * len(keys), keys)["key"])

    def append(self, values: Sequence[bytes | None]) -> None:
        before, batch = self._layout, self._decode(values, [None] * len(values))
        assert batch["error"].drop_null().to_pylist() == []
        self._batches = [before.convert(rows, self._layout) for rows in self._batches]
        added = pa.RecordBatch.from_struct_array(batch["value"])
        self._batches.append(added.append_column(TOMBSTONE, batch["value"].is_null()))

    def rows(self) -> list[Any]:
        return plain_values(pa.Table.from_batches(self._batches).drop_columns(TOMBSTONE).to_struct_array())

    def _decode(self, values: Sequence[bytes | None], keys: Sequence[bytes | None]) -> pa.RecordBatch:
        numbers = range(len(values))
        records = pa.record_batch(
            {
                "key": pa.array(keys, pa.binary()),
                "value": pa.array(values, pa.binary()),
                "partition": pa.array([0] * len(values), pa.int32()),
                "offset": pa.array(numbers, pa.int64()),
                "timestamp": pa.array(numbers, pa.timestamp("us", "UTC")),
            }
        )
        # A schema that the layout held needs a further step if another one has turned its column into a union.
        for _ in range(len(values) + 1):
            batch = RecordDecoder(self._settings, self._layout).decode(records)
            batch.validate(full=True)
            wider = evolve(self._settings, self._layout, batch["findings"].drop_null().to_pylist())
            if wider == self._layout:
                return batch
            self._layout = msgspec.json.decode(msgspec.json.encode(wider), type=Layout)
        raise AssertionError("each step of evolution must take in at least one record")


def plain_values(array: pa.Array | pa.ChunkedArray) -> list[Any]:
    """Return Python values without the null fields of structs. Dates and timestamps are (kind, number) pairs."""

    def plain(value: pa.Scalar) -> Any:
        if not value.is_valid:
            return None
        match value:
            case pa.StructScalar():
                return {name: plain(item) for name, item in value.items() if item.is_valid}
            case pa.MapScalar():
                return sorted((plain(entry[0]), plain(entry[1])) for entry in value.values)
            case pa.ListScalar():
                return [plain(item) for item in value.values]
            case pa.Date32Scalar():
                return "date", value.value
            case pa.TimestampScalar():
                return "timestamp" if value.type.tz else "timestamp_ntz", value.value
        return value.as_py()

    return [plain(value) for value in array]
