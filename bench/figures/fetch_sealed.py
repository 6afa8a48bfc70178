"""Fetch of a sealed segment in which many partitions are interleaved: extents and bytes read, MB/s."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from bench import throughput
from bench.load import JavaLoad
from bench.report import Result, Table
from bench.systems.admin_clients import LayoutClient
from bench.systems.sealog import SealogProcess
from bench.systems.usage import drop_cached
from broker.cli.offline.stopped_node import Metadata
from broker.metadata.records import directory
from storage.io.disk import File
from storage.io.real_disk import RealDisk
from storage.log.partition import PartitionLog
from storage.log.reader import read
from storage.recovery.replica_recovery import ReplicaRecovery
from storage.segment.cache import SegmentCache
from storage.segment.layout import LogConfig, RangeIdentity

SHORT = "A sealed segment of 1, 10 and 100 interleaved partitions: extents and bytes read, MB/s."
TINY = {"widths": (1, 2), "megabytes": 1, "batches": (16_384,)}
QUICK = {"widths": (1, 10, 100), "megabytes": 10, "batches": (16_384, 1_100)}
FULL = {"widths": (1, 10, 100), "megabytes": 200, "batches": (16_384, 1_100)}

TOPIC = "sealed"
FETCH_BYTES = 1 << 20
"""The consumer's default max.partition.fetch.bytes."""


class _CountingDisk(RealDisk):
    """A disk that counts read calls and bytes read."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, lambda call, *args: call(*args))
        self.reads = 0
        self.bytes = 0

    def open_readonly(self, path: str) -> Any:
        return _CountingFile(super().open_readonly(path), self)


class _CountingFile:
    def __init__(self, file: File, disk: _CountingDisk) -> None:
        self._file = file
        self._disk = disk
        self.path = file.path

    def pread(self, size_bytes: int, position: int) -> bytes:
        data = self._file.pread(size_bytes, position)
        self._disk.reads += 1
        self._disk.bytes += len(data)
        return data

    def will_read(self, size_bytes: int, position: int) -> None:
        self._file.will_read(size_bytes, position)

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()


def run(folder: Path, *, widths: tuple[int, ...], megabytes: int, batches: tuple[int, ...]) -> Result:
    """Measure the same amount of data for each combination of partition count and batch size."""
    result = Result(
        "fetch-sealed",
        "Fetching from a sealed segment of many partitions",
        f"{megabytes:,} MB of 1 KB records are spread round-robin over the partitions, and the segment is sealed. "
        "The first columns read one partition at a time with the broker's reader, in 1 MiB fetches; the last two use a "
        "Java consumer of all partitions. MB/s counts returned bytes. Cold runs start with the files evicted from the "
        "page cache.",
    )
    table = Table(
        "",
        [
            "batches",
            "partitions",
            "reads per MiB",
            "bytes read / returned",
            "MB/s cached",
            "MB/s cold",
            "consumer MB/s",
            "consumer cold MB/s",
        ],
    )
    with JavaLoad() as load:
        for batch_bytes in batches:
            for width in widths:
                table.rows.append(
                    [f"{batch_bytes:,} bytes", width, *_measure(folder, load, width, megabytes, batch_bytes)]
                )
    result.tables.append(table)
    return result


def _measure(folder: Path, load: JavaLoad, width: int, megabytes: int, batch_bytes: int) -> list[float]:
    data = folder / f"sealed-{width}-{batch_bytes}"
    records = megabytes * 1_000_000 // 1024
    with SealogProcess(data) as broker:
        load.ask("topic", broker, topic=TOPIC, partitions=width)
        # Single-record batches can take a long time on a slow disk.
        config = {"batch.size": str(batch_bytes), "linger.ms": "20", "delivery.timeout.ms": "1200000"}
        load.ask("stream", broker, topic=TOPIC, partitions=width, records=records, config=config)
        with LayoutClient(broker.address) as layout:
            layout.seal(TOPIC, 0)

        def consume() -> float:
            return throughput.consume(load, broker, TOPIC, partitions=width, records=records).megabytes_per_s

        consume()
        warm = max(consume() for _ in range(3))
        drop_cached(data)
        cold = consume()
        broker.sigterm()
    disk = _CountingDisk(data)
    partitions = _open(disk)
    _read_all(partitions)
    disk.reads = disk.bytes = 0
    returned, seconds = _read_all(partitions)
    reads, read_bytes = disk.reads, disk.bytes
    drop_cached(data)
    _, cold_seconds = _read_all(partitions)
    disk.close()
    return [
        reads * (1 << 20) / returned,
        read_bytes / returned,
        returned / 1e6 / seconds,
        returned / 1e6 / cold_seconds,
        warm,
        cold,
    ]


def _open(disk: RealDisk) -> list[PartitionLog]:
    ((group, record),) = (one for one in Metadata(disk).ranges.items() if one[1].topic == TOPIC)
    identity = RangeIdentity(directory(group), record.id, record.first, record.last)
    scan = ReplicaRecovery(disk, identity, LogConfig(), SegmentCache(), 0, readonly=True)
    scan.scan_chain()
    for log in scan.partitions:
        log.high_watermark = log.end_offset
    return scan.partitions


def _read_all(partitions: list[PartitionLog]) -> tuple[int, float]:
    """Read all partitions to the end, and return (bytes returned, seconds)."""
    returned = 0
    began = time.perf_counter()
    for log in partitions:
        offset = 0
        while offset < log.high_watermark:
            found = read(
                log,
                offset,
                limit_offset=log.high_watermark,
                max_bytes=FETCH_BYTES,
                at_least_one=True,
                skip=None,
                skip_scan_bytes=1 << 20,
            )
            offset = found.batches[-1].last_offset + 1
            returned += found.bytes
    return returned, time.perf_counter() - began
