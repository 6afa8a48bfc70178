"""Dumps the files of the metadata store."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from broker.cli.dump.segment_files import Item, plain, problem
from broker.security.audit import REDACTED
from broker.security.records import USERS
from storage.io.disk import Disk
from txn.store import CorruptStore, MetaStoreError, frames


def dump_metadata_file(disk: Disk, path: str) -> Iterator[Item]:
    """The records of a snapshot, in order."""
    yield {"kind": "metadata", "path": path}
    position = 0
    try:
        for kind, _, position, flat in frames.read_frames(disk, path):
            if kind == frames.RECORDS:
                for key, version, value in zip(flat[::3], flat[1::3], flat[2::3], strict=True):
                    yield {
                        "kind": "put",
                        "position": position,
                        "lsn": version,
                        "key": key,
                        "value": _shown(key, value),
                    }
    except CorruptStore as error:
        yield problem(path, error.position, error.reason)
    except (MetaStoreError, ValueError, TypeError) as error:
        yield problem(path, position, str(error))


def dump_records(records: Mapping[str, Any], index: int) -> Iterator[Item]:
    """The records of the cluster metadata as of log index `index`, by key."""
    for key, value in sorted(records.items()):
        yield {"kind": "put", "position": 0, "lsn": index, "key": key, "value": _shown(key, value)}


def _shown(key: str, value: Any) -> Any:
    """Dumps end up in bug reports, and password hashes can be cracked."""
    return REDACTED if key.startswith(USERS) else plain(value)
