"""Shows the packed changes of the coordinator shards' journal as puts, updates and deletions of named records."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict

from txn.keys import TxnKey
from txn.records import Added, Change, Deleted, Header, IdExpired, IdRecord, Loaded, Moved, StoreBatch, Waived


def describe(change: Change) -> Iterator[dict[str, Any]]:
    """Yield an item with `kind`, `key` and, unless it is a deletion, `value` for each record that changes."""
    match change:
        case Header():
            yield _item("put", _name(change.key), change)
        case Added():
            yield _item("update", _name(change.key), {"added": change})
        case Waived():
            yield _item("update", _name(change.key), {"waived": change.participant})
        case Moved():
            yield from (_item("update", _name(key), change) for key in change.keys)
        case Deleted():
            yield from ({"kind": "delete", "key": _name(key)} for key in change.keys)
        case IdRecord():
            yield _item("put", f"/txid/{change.name}", change)
        case IdExpired():
            yield {"kind": "delete", "key": f"/txid/{change.name}"}
        case Loaded():
            yield _item("put", "/coordinator", change)
        case StoreBatch():
            yield from (_item("put", key, value) for key, value in change.puts.items())
            yield from ({"kind": "delete", "key": key} for key in change.deletes)


def _name(key: TxnKey) -> str:
    return "/txn/{}/{}/{}".format(*key)


def _item(kind: str, key: str, value: Any) -> dict[str, Any]:
    return {"kind": kind, "key": key, "value": _with_names(value)}


def _with_names(value: Any) -> Any:
    if isinstance(value, Struct):
        value = {name: field for name, field in asdict(value).items() if name not in ("key", "keys")}
    return {name: _with_names(field) for name, field in value.items()} if isinstance(value, dict) else value
