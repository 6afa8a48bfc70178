"""Dumps the files of the metadata store."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import msgpack

from broker.cli.dump.segment_files import Item, plain, problem
from broker.security.audit import REDACTED
from broker.security.records import USERS
from storage.io.disk import Disk
from txn.store import MetaStoreError, frames
from txn.store.loading import READ_BYTES


def dump_metadata_file(disk: Disk, path: str) -> Iterator[Item]:
    """The batches of a log file, or the records of a snapshot, in order."""
    file = disk.open_readonly(path)
    try:
        try:
            kind, number = frames.read_file_header(path, file.pread(frames.HEADER_BYTES, 0))
        except MetaStoreError as error:
            yield problem(path, 0, str(error))
            return
        yield {
            "kind": "metadata",
            "path": path,
            "file": "log" if kind == frames.LOG else "snapshot",
            "number": number,
        }
        reader = frames.FrameReader(number)
        position = frames.HEADER_BYTES
        while data := file.pread(READ_BYTES, position):
            for frame in reader.feed(data):
                try:
                    yield from _frame(frame)
                except (ValueError, TypeError) as error:
                    yield problem(path, frame.position, f"its content cannot be decoded: {error}")
            position += len(data)
        tail = reader.finish()
        if tail.dropped_bytes:
            reason = f"{tail.dropped_bytes} bytes are not valid batches: {tail.reason}"
            yield problem(
                path, tail.position, reason, damaged=kind == frames.SNAPSHOT or tail.claimed_lsn > 0
            )
    finally:
        file.close()


def dump_records(records: Mapping[str, Any], index: int) -> Iterator[Item]:
    """The records of the cluster metadata as of log index `index`, by key."""
    for key, value in sorted(records.items()):
        yield {"kind": "put", "position": 0, "lsn": index, "key": key, "value": _shown(key, value)}


def _frame(frame: frames.Frame) -> Iterator[Item]:
    place = {"position": frame.position, "lsn": frame.lsn}
    if frame.kind == frames.BATCH:
        _, puts, deletes = _unpack(frame)
        items = iter(puts)
        for key, value in zip(items, items, strict=True):
            yield {"kind": "put", **place, "key": key, "value": _shown(key, value)}
        for key in deletes:
            yield {"kind": "delete", **place, "key": key}
    elif frame.kind == frames.RECORDS:
        flat = _unpack(frame)
        for key, version, value in zip(flat[::3], flat[1::3], flat[2::3], strict=True):
            yield {"kind": "put", **place, "lsn": version, "key": key, "value": _shown(key, value)}


def _shown(key: str, value: Any) -> Any:
    """Dumps end up in bug reports, and password hashes can be cracked."""
    return REDACTED if key.startswith(USERS) else plain(value)


def _unpack(frame: frames.Frame) -> Any:
    return msgpack.unpackb(frame.payload, strict_map_key=False)
