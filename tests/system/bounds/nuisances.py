"""Misbehaving clients ("nuisances"). Each runs in a separate process from the measuring client."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import threading
from collections.abc import Callable
from multiprocessing.synchronize import Event

from kio.schema.errors import ErrorCode

from tests.support.raw.batches import batch
from tests.support.raw.kafka import ConnectionClosed, RawKafka, api_key, encode_request

Nuisance = Callable[[str, Event], None]
"""Takes the broker's HOST:PORT and runs until the event is set."""
NICENESS = 10
"""The misbehaving client runs at low priority, so that results show its effect on the broker and not CPU
contention.
"""


def nothing(_: str, stop: Event) -> None:
    stop.wait()


def idle_connections(address: str, stop: Event) -> None:
    host, port = address.rsplit(":", 1)
    opened = [socket.create_connection((host, int(port))) for _ in range(2_000)]
    stop.wait()
    for one in opened:
        one.close()


def slow_reader(address: str, stop: Event) -> None:
    """Send hundreds of 8 MiB fetches and never read the responses."""
    while not stop.is_set():
        with contextlib.suppress(OSError, ConnectionClosed), RawKafka(address, timeout_s=1) as raw:
            for _ in range(500):
                if stop.is_set():
                    return
                raw.send_frame(
                    encode_request(
                        "fetch",
                        11,
                        1,
                        "slow",
                        {
                            "replica_id": -1,
                            "max_wait": 0,
                            "min_bytes": 1,
                            "max_bytes": 8 << 20,
                            "isolation_level": 0,
                            "session_id": 0,
                            "session_epoch": -1,
                            "rack_id": "",
                            "topics": [
                                {
                                    "topic": "t",
                                    "partitions": [
                                        {
                                            "partition": 0,
                                            "current_leader_epoch": -1,
                                            "fetch_offset": 0,
                                            "log_start_offset": -1,
                                            "partition_max_bytes": 8 << 20,
                                        }
                                    ],
                                }
                            ],
                        },
                    )
                )
            stop.wait()


def many_ids(address: str, stop: Event) -> None:
    """Keep creating transactional ids, each with a transaction that is never ended."""
    number = 0
    with RawKafka(address) as raw:
        while not stop.is_set():
            number += 1
            name = f"id-{number}"
            held = raw.init_producer(name, timeout_ms=900_000)
            raw.call(
                "add_partitions_to_txn",
                3,
                v3_and_below_transactional_id=name,
                v3_and_below_producer_id=held.producer_id,
                v3_and_below_producer_epoch=held.producer_epoch,
                v3_and_below_topics=[{"name": "t", "partitions": [0]}],
            )


LARGE_BYTES = 100 << 20
PIECE = bytes(1 << 20)
BACKOFF_S = 0.05
"""Kafka clients' default reconnect.backoff.ms."""
LARGE_BATCH = batch([bytes(1_000_000)])


def large_requests(address: str, stop: Event) -> None:
    """Send meaningless 100 MB requests, reconnecting like a real client when the broker closes the connection."""
    while not stop.is_set():
        with contextlib.suppress(OSError, ConnectionClosed), RawKafka(address) as raw:
            raw.send_bytes(struct.pack(">i", LARGE_BYTES))
            for _ in range(LARGE_BYTES // len(PIECE)):
                raw.send_bytes(PIECE)
        stop.wait(BACKOFF_S)


def large_batches(address: str, stop: Event) -> None:
    """Produce single batches of nearly 100 MB, which are rejected as too large."""
    with RawKafka(address, timeout_s=60) as raw:
        while not stop.is_set():
            head, size = produce_of_one_batch(LARGE_BYTES)
            raw.send_bytes(head + struct.pack(">qiib", 0, size - 12, -1, 2))
            for start in range(17, size, len(PIECE)):
                raw.send_bytes(PIECE[: min(len(PIECE), size - start)])
            error = struct.unpack_from(">h", raw.read_frame(), 4 + 4 + 3 + 4 + 4)[0]
            if error != ErrorCode.message_too_large:
                raise AssertionError(f"answered with {error}")


def many_large_batches(address: str, stop: Event) -> None:
    """Send oversized batches on twenty connections at once, reopening any that the broker closes."""

    def one() -> None:
        while not stop.is_set():
            with contextlib.suppress(OSError, ConnectionClosed):
                large_batches(address, stop)
            stop.wait(BACKOFF_S)

    threads = [threading.Thread(target=one, daemon=True) for _ in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def dripping_batches(address: str, stop: Event) -> None:
    """On each of twenty connections, send an oversized 100 MB batch at one kilobyte per 10 ms."""
    opened = [RawKafka(address) for _ in range(20)]
    for raw in opened:
        head, size = produce_of_one_batch(LARGE_BYTES // 2)
        raw.send_bytes(head + struct.pack(">qiib", 0, size - 12, -1, 2))
    while not stop.wait(0.01):
        for raw in opened:
            raw.send_bytes(PIECE[:1024])
    for raw in opened:
        raw.close()


def large_produces(address: str, stop: Event) -> None:
    """Send valid Produce requests of 100 one-megabyte batches each."""
    with RawKafka(address, timeout_s=60) as raw:
        while not stop.is_set():
            raw.produce("many", dict.fromkeys(range(100), LARGE_BATCH))


def produce_of_one_batch(frame_bytes: int) -> tuple[bytes, int]:
    """Build the start of a Produce v3 frame of `frame_bytes` for partition 0 of `t`.

    Returns the bytes that precede the records, including the length prefix, and the size that the records must
    have.
    """
    head = (
        struct.pack(">hhih", api_key("produce"), 3, 1, 3) + b"raw" + struct.pack(">hhiih", -1, -1, 1000, 1, 1)
    )
    head += b"t" + struct.pack(">ii", 1, 0)
    size = frame_bytes - len(head) - 4
    return struct.pack(">i", frame_bytes) + head + struct.pack(">i", size), size


NUISANCES: dict[str, Nuisance] = {
    "baseline": nothing,
    "2,000 idle connections": idle_connections,
    "a slow reader": slow_reader,
    "ids without end, transactions never ended": many_ids,
    "requests of 100 MB": large_requests,
    "batches of 100 MB": large_batches,
    "20 with batches of 100 MB": many_large_batches,
    "20 batches that drip": dripping_batches,
    "produces of 100 batches": large_produces,
}
LARGE = tuple(NUISANCES)[4:]
"""The nuisances that send large requests."""


def misbehave(nuisance: Nuisance, address: str, stop: Event) -> None:
    os.nice(NICENESS)
    nuisance(address, stop)
