"""Builds segment files on a simulated broker, and reads them through the broker and through the connector."""

from __future__ import annotations

import shutil
from pathlib import Path

import pyarrow as pa

from pyspark_sealog.data_source import DefaultSource
from tests.support.sim.admin import delete_records
from tests.support.sim.layout import replicas, seal, split
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, batches, create_topic, fetch_one, list_offset, produce_fields
from tests.support.sim.sealed import all_resolved
from wire.apis import ApiKey
from wire.records.batch import parse_header
from wire.records.encoding import Record, build_batch, iterate_records

Rows = dict[tuple[str, int, int], tuple[bytes | None, bytes | None]]
"""(topic, partition, offset) -> (key, value)."""

PARTITIONS = 4


def read_from_broker(world: SimNode, topic: str, partitions: int = PARTITIONS) -> Rows:
    """Read the whole topic as a read_committed consumer."""
    found: Rows = {}
    client = world.client()
    for partition in range(partitions):
        position, end = list_offset(client, topic, partition, at=-2), list_offset(client, topic, partition)
        while position < end:
            one = fetch_one(client, topic, position, partition)
            for data in batches(one.records or b""):
                header = parse_header(data)
                for record in () if header.is_control else iterate_records(data):
                    if record.offset >= position:
                        found[topic, partition, record.offset] = (record.key, record.value)
                position = max(position, header.last_offset + 1)
    return found


def rows_of(batches_: list[pa.RecordBatch]) -> Rows:
    found: Rows = {}
    for one in (row for batch in batches_ for row in batch.to_pylist()):
        place = one["topic"], one["partition"], one["offset"]
        assert place not in found, "a record was read twice"
        found[place] = one["key"], one["value"]
    return found


def read_files(path: Path | str, **options: str) -> Rows:
    """Plan and read the `segments` source in this process, without Spark."""
    source = DefaultSource({"segments": str(path)} | options)
    reader = source.reader(source.schema())
    return rows_of([batch for part in reader.partitions() for batch in reader.read(part)])  # type: ignore[attr-defined]


def keyed(world: SimNode, topic: str, partition: int, *pairs: tuple[bytes, bytes]) -> None:
    data = build_batch([Record(key, value, (("h", b"1"),), world.scheduler.now_ms()) for key, value in pairs])
    world.client().ask(ApiKey.PRODUCE, 9, **produce_fields(topic, {partition: data}))


def node_with_history() -> SimNode:
    """Topic "t" has commits and aborts across rolls and splits, and deleted records. Topic "c" is compacted."""
    world = SimNode(compaction_interval_ms=1_000)
    client = world.client()
    create_topic(client, "t", PARTITIONS)
    create_topic(client, "c", 1, **{"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"})
    producers = [Producer(world.client(), f"p{n}") for n in range(3)]
    for one in producers:
        one.init()
    for turn in range(6):
        for n, one in enumerate(producers):
            one.send(
                "t", {p: [b"%d-%d-%d" % (turn, n, p)] * (1 + n) for p in range(PARTITIONS) if (turn + p) % 3}
            )
            if n == 1:
                seal(world, PARTITIONS - 1)  # A transaction is open here.
            one.end(commit=(turn + n) % 3 != 0)
        if turn == 1:
            split(world, 2)
        if turn == 3:
            split(world, 1, 3)
        for key in (b"a", b"b"):
            keyed(world, "c", 0, (key, b"%d" % turn), (b"only-%d" % turn, b"x"))
        seal(world, topic="c")
    for partition in range(PARTITIONS):
        seal(world, partition)
    delete_records(world.client(), "t", {0: 3, 2: 2})
    world.scheduler.advance(8_000)
    assert all_resolved(world)
    return world


def copy_topic(world: SimNode, data: Path, topic: str, target: Path) -> Path:
    """Copy a topic's range directories from the exported data directory `data` into `target`."""
    for log in replicas(world, topic):
        shutil.copytree(data / log.directory, target / Path(log.directory).name)
    return target
