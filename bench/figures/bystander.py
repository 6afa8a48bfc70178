"""How long a small request waits while another client repeats an expensive one."""

from __future__ import annotations

import itertools
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bench.report import Result, Table, Target, percentile
from bench.systems.sealog import SealogProcess
from wire import codec
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import COMPRESSION_GZIP, COMPRESSION_ZSTD
from wire.records.encoding import Record, build_batch

SHORT = "Latency of a small request beside expensive ones."
TINY = {"seconds": 0.0, "items": 500, "megabytes": 2}
QUICK = {"seconds": 1.0, "items": 59_000, "megabytes": 120}
FULL = {"seconds": 5.0, "items": 59_000, "megabytes": 120}
LIMIT_MS = 50.0
PARTITIONS = 1_000


class _Client:
    """Sends encoded frames and does not decode the responses, so that it needs almost no processor time."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=120)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._stream = self.socket.makefile("rb")

    def exchange(self, frame: bytes) -> bytes:
        self.socket.sendall(frame)
        size = self._stream.read(4)
        if len(size) < 4:
            raise ConnectionError("the broker closed the connection")
        return self._stream.read(int.from_bytes(size, "big"))

    def close(self) -> None:
        self._stream.close()
        self.socket.close()


def _frame(key: int, version: int, **fields: Any) -> bytes:
    return codec.encode_request(key, version, 1, "bench", codec.build_request(key, version, None, **fields))


def _produce(topic: str, batch: bytes, partitions: int = 1) -> bytes:
    data = [{"index": index, "records": batch} for index in range(partitions)]
    return _frame(
        ApiKey.PRODUCE, 12, acks=1, timeout=30_000, topic_data=[{"name": topic, "partition_data": data}]
    )


def _by_time(topic: str, repeats: int = 1) -> bytes:
    wanted = {"name": topic, "partitions": [{"partition_index": 0, "timestamp": -3}]}
    return _frame(ApiKey.LIST_OFFSETS, 7, replica_id=-1, topics=[wanted] * repeats)


def _commit(partitions: Any) -> bytes:
    offsets = [{"partition_index": index, "committed_offset": 1} for index in partitions]
    return _frame(ApiKey.OFFSET_COMMIT, 8, group_id="group", topics=[{"name": "wide", "partitions": offsets}])


def _requests(items: int, megabytes: int) -> dict[str, bytes]:
    """Return the expensive requests in run order. Each ListOffsets searches the batch produced before it."""
    zeros = [Record(None, bytes(1 << 20), timestamp=1)]
    names = [f"unknown-{number}" for number in range(items)]
    many = build_batch([Record(None, b"", timestamp=1)] * (items * 3 // 2))
    wide = [{"partition": index, "partition_max_bytes": 1 << 20} for index in range(items)]
    settings = [{"resource_type": 2, "resource_name": "wide", "configuration_keys": None}] * items
    return {
        "Produce, one batch of many records": _produce("records", many),
        "ListOffsets by time in that batch": _by_time("records"),
        "ListOffsets, the topic 10 times": _by_time("records", 10),
        f"Produce, {megabytes} MiB as zstd": _produce(
            "bomb", build_batch(zeros * megabytes, compression=COMPRESSION_ZSTD)
        ),
        "ListOffsets by time in that one": _by_time("bomb"),
        f"Produce, {megabytes} MiB as zstd, stored as gzip": _produce(
            "gzip", build_batch(zeros * megabytes, compression=COMPRESSION_ZSTD)
        ),
        "Produce, 1 MiB as gzip to 100 partitions": _produce(
            "wide", build_batch([Record(None, bytes(1_000_000))], compression=COMPRESSION_GZIP), 100
        ),
        "OffsetFetch, a group of 1,000 offsets 200 times": _frame(
            ApiKey.OFFSET_FETCH, 8, groups=[{"group_id": "group", "topics": None}] * 200
        ),
        "OffsetCommit, repeated partitions": _commit(
            itertools.islice(itertools.cycle(range(PARTITIONS)), items)
        ),
        "DescribeConfigs, one topic repeated": _frame(ApiKey.DESCRIBE_CONFIGS, 4, resources=settings),
        "DescribeGroups, unknown groups": _frame(ApiKey.DESCRIBE_GROUPS, 5, groups=names),
        "Metadata, unknown topics": _frame(
            ApiKey.METADATA, 12, topics=[{"name": name} for name in names], allow_auto_topic_creation=False
        ),
        "Fetch, distinct partitions": _frame(
            ApiKey.FETCH, 12, max_bytes=1 << 20, topics=[{"topic": "wide", "partitions": wide}]
        ),
    }


def _prepare(client: _Client) -> None:
    gzip = [{"name": "compression.type", "value": "gzip"}]
    topics = [
        {
            "name": name,
            "num_partitions": PARTITIONS if name == "wide" else 1,
            "replication_factor": 1,
            "configs": gzip if name == "gzip" else [],
        }
        for name in ("bystander", "records", "bomb", "gzip", "wide")
    ]
    response = client.exchange(_frame(ApiKey.CREATE_TOPICS, 7, topics=topics, timeout=60_000))
    _, created = codec.decode_response(ApiKey.CREATE_TOPICS, 7, response)
    if any(topic.error_code is not ErrorCode.none for topic in created.topics):
        raise RuntimeError(f"the topics were not created: {created}")
    client.exchange(_commit(range(PARTITIONS)))


def _repeat(client: _Client, frame: bytes | None, seconds: float) -> list[float]:
    """Send `frame` back to back, at least once; return each duration in milliseconds."""
    if frame is None:
        time.sleep(seconds)
        return [0.0]
    durations: list[float] = []
    end = time.perf_counter() + seconds
    while not durations or time.perf_counter() < end:
        start = time.perf_counter()
        client.exchange(frame)
        durations.append(1000 * (time.perf_counter() - start))
    return durations


def run(folder: Path, *, seconds: float, items: int, megabytes: int) -> Result:
    result = Result(
        "bystander",
        "Latency of a small request during expensive ones",
        f"One client repeats an expensive request for {seconds:g} s; long arrays have {items:,} items. Another "
        "produces one small record with acks=1 every millisecond. All times are in milliseconds.",
    )
    table = Table("", ["expensive request", "request p50", "bystander, p50", "p99", "max"])
    small = _produce("bystander", build_batch([Record(None, b"x")]))
    requests: dict[str, bytes | None] = {"nothing": None, **_requests(items, megabytes)}
    with SealogProcess(folder / "data") as broker, ThreadPoolExecutor(1) as pool:
        bystander, other = _Client(broker.address), _Client(broker.address)
        _prepare(other)
        bystander.exchange(small)
        for name, frame in requests.items():
            running = pool.submit(_repeat, other, frame, seconds)
            waits = _repeat(bystander, small, 0)
            while not running.done():
                time.sleep(0.001)
                waits += _repeat(bystander, small, 0)
            theirs = percentile(running.result(), 50)
            table.rows.append([name, theirs, percentile(waits, 50), percentile(waits, 99), max(waits)])
            result.targets.append(Target(f"longest wait beside: {name}", max(waits), LIMIT_MS, False))
        bystander.close()
        other.close()
    result.tables.append(table)
    return result
