"""Dumps the producer id, epoch, sequence and leader epoch of the batches around a duplicated record.

If both copies have the same producer id and epoch, the broker failed to detect a retry. If the epochs differ, the
client
resent the record under a new sequence number.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from tests.simulation.history import FinalRead, Partition
from wire import codec
from wire.apis import ApiKey
from wire.codec.building import build_request
from wire.errors import ErrorCode
from wire.records.batch import BATCH_HEADER_SIZE, BatchHeader, parse_header
from wire.records.encoding import iterate_records

FETCH_VERSION = 11
TIMEOUT_S = 10.0
AROUND = 20
"""How many offsets before and after a duplicate are included."""


def places_in_question(reads: Iterable[FinalRead]) -> dict[Partition, tuple[int, int]]:
    """Find the first and last offset of the records that occur more than once in a partition."""
    found: dict[Partition, tuple[int, int]] = {}
    for read in reads:
        first_seen: dict[str, int] = {}
        key = read.topic, read.partition
        for offset, value in read.records:
            if value in first_seen:
                low, high = found.get(key, (first_seen[value], offset))
                found[key] = min(low, first_seen[value]), max(high, offset)
            first_seen.setdefault(value, offset)
    return found


def tell(addresses: Sequence[tuple[str, int]], reads: Iterable[FinalRead]) -> str:
    """Describe each batch around each duplicate in one line, as fetched from the current leader."""
    lines = []
    for (topic, partition), (first, last) in places_in_question(reads).items():
        lines.append(f"{topic}-{partition}, offsets {first - AROUND} to {last + AROUND}:")
        lines += read_batches(addresses, topic, partition, max(0, first - AROUND), last + AROUND)
    return "\n".join(lines)


def read_batches(
    addresses: Sequence[tuple[str, int]], topic: str, partition: int, first: int, last: int
) -> Iterator[str]:
    position = first
    while position <= last:
        records = _fetch(addresses, topic, partition, position)
        if not records:
            return
        for header, data in _batches(records):
            position = header.last_offset + 1
            if header.base_offset > last:
                return
            values = b", ".join(record.value or b"" for record in iterate_records(data)).decode()
            yield (
                f"  {header.base_offset}..{header.last_offset}: producer {header.producer_id} "
                f"epoch {header.producer_epoch} sequences {header.base_sequence}..{header.last_sequence} "
                f"leader epoch {header.leader_epoch}: {values}"
            )


def _fetch(addresses: Sequence[tuple[str, int]], topic: str, partition: int, offset: int) -> bytes:
    """Fetch from whichever node responds with data. The result is empty if none does."""
    entity = build_request(ApiKey.FETCH, FETCH_VERSION, None, **_fields(topic, partition, offset))
    frame = codec.encode_request(ApiKey.FETCH, FETCH_VERSION, 1, "evidence", entity)
    for address in addresses:
        try:
            with (
                socket.create_connection(address, TIMEOUT_S) as connection,
                connection.makefile("rb") as file,
            ):
                connection.sendall(frame)
                answer = file.read(int.from_bytes(file.read(4), "big"))
        except OSError:
            continue
        part = codec.decode_response(ApiKey.FETCH, FETCH_VERSION, answer)[1].responses[0].partitions[0]
        if part.error_code is ErrorCode.none:
            return bytes(part.records or b"")
    return b""


def _fields(topic: str, partition: int, offset: int) -> dict[str, Any]:
    place = {
        "partition": partition,
        "current_leader_epoch": -1,
        "fetch_offset": offset,
        "log_start_offset": -1,
        "partition_max_bytes": 1 << 20,
    }
    return {
        "replica_id": -1,
        "max_wait": 0,
        "min_bytes": 1,
        "max_bytes": 1 << 26,
        "isolation_level": 0,
        "session_id": 0,
        "session_epoch": -1,
        "topics": ({"topic": topic, "partitions": (place,)},),
        "forgotten_topics_data": (),
        "rack_id": "",
    }


def _batches(records: bytes) -> Iterator[tuple[BatchHeader, bytes]]:
    while len(records) >= BATCH_HEADER_SIZE:
        header = parse_header(records)
        yield header, records[: header.size_bytes]
        records = records[header.size_bytes :]
