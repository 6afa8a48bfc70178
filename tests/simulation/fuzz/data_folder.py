"""Builds data directories that use every feature, damages their files, and checks how a broker starts on them.

A directory that was stopped cleanly or flushed long ago has no torn writes. On a damaged copy the broker must
therefore refuse to start with a message, serve the original data, or return an error for the damaged part. Only
after a kill may it truncate the last writes, because no later write proves that they were durable.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from logging.handlers import BufferingHandler
from typing import Any

from broker.metadata.data_directory import ForeignDataDirectory
from broker.metadata.fatal import Fatal
from storage.segment.format import CorruptLog
from tests.support.sim.admin import delete_records
from tests.support.sim.disk import SimDisk, SimMemory
from tests.support.sim.groups import Member, commit_offsets, committed
from tests.support.sim.layout import seal, split
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import Producer, create_topic, fetch_one, list_offset, produce_fields
from txn.store import MetaStoreError
from wire.apis import ApiKey
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BATCH_HEADER_SIZE, BatchHeader, check_crc, parse_header
from wire.records.encoding import Record, build_batch, iterate_records

SETTINGS: dict[str, Any] = {
    "segment_bytes": 1 << 16,
    "snapshot_log_bytes": 1 << 10,
    "compaction_interval_ms": 1_000,
    "retention_check_interval_ms": 3_600_000,
}

REFUSALS = (ForeignDataDirectory, CorruptLog, MetaStoreError, Fatal, KafkaError, OSError)
"""The exceptions that `sealog serve` turns into a message and an exit code."""

Files = dict[str, bytes]
Read = dict[tuple[str, int, bool], list[tuple[int, bytes | None]]]
"""(topic, partition, committed) -> [offset, value]."""


@dataclass(frozen=True, slots=True)
class Image:
    """The files of a data directory, and the records that a consumer reads from them."""

    name: str
    files: Files
    truth: Truth = field(repr=False)
    memory: SimMemory | None = field(default=None, repr=False)
    """The shared memory that a killed broker has left."""
    tail_may_go: bool = False
    """The broker was killed right after its last write, so damage at the end looks like a torn write."""
    settings: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Truth:
    records: Read
    starts: dict[tuple[str, int], int]
    offsets: dict[tuple[str, int], int]


class FolderNode(SimNode):
    """A simulated node that starts on the given files and a copy of `memory`."""

    def __init__(self, files: Files, *, memory: SimMemory | None = None, **settings: Any) -> None:
        disk = SimDisk(memory=deepcopy(memory))
        for path in files:
            if "/" in path:
                disk.make_dir(path.rpartition("/")[0])
        for path, data in files.items():
            disk.replace(path, data)
        super().__init__(seed=1, disk=disk, **SETTINGS | settings)


def files_of(disk: SimDisk, folder: str = "") -> Files:
    found: Files = {}
    for name in disk.list(folder):
        path = f"{folder}/{name}" if folder else name
        try:
            found |= files_of(disk, path)
        except NotADirectoryError:
            found[path] = _without_reserve(disk.content(path))
    return found


def _without_reserve(data: bytes) -> bytes:
    """Trim preallocated zeros, which makes the file quicker to read."""
    used = len(data.rstrip(b"\0"))
    return data[: max(used, min(len(data), used + 8192))]


# -- building images


def _plain(world: SimNode, topic: str, partition: int, *values: bytes) -> None:
    answer = world.client().ask(ApiKey.PRODUCE, 9, **produce_fields(topic, {partition: batch(*values)}))
    assert answer.responses[0].partition_responses[0].error_code is ErrorCode.none


def _fill(world: SimNode) -> Producer:
    """Write one of everything, and return a producer whose transaction is still open.

    This covers rolls, a split, deleted records, three kinds of transactions, a compacted topic, consumer groups
    with offsets and members, and a snapshot of the metadata store.
    """
    client = world.client()
    create_topic(client, "t", 4)
    create_topic(client, "c", 1, **{"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"})
    for number in range(12):
        for partition in range(4):
            _plain(world, "t", partition, *(b"%d:%d:%d" % (partition, number, n) for n in range(3)))
    done = Producer(client, "done")
    done.init()
    for number in range(6):
        done.send("t", {0: [b"txn %d" % number], 2: [b"txn %d" % number, b"more"]})
        done.commit_offsets("g", {("in", 0): number})
        done.end(number % 3 != 2)
    for number in range(10):
        _plain(world, "t", number % 4, bytes([number]) * 14_000)
    seal(world)
    split(world, 2)
    for number in range(8):
        done.send("t", {1: [b"after %d" % number], 3: [b"after %d" % number]})
        done.end(number % 3 != 1)
        commit_offsets(client, "simple", {("t", number % 4): number})
    delete_records(client, "t", {1: 5})
    Member(client, "classic", "t").settle()
    _compacted(world)
    world.scheduler.advance(5_000)
    for number in range(5):
        _plain(world, "t", number % 4, b"last %d" % number)
    still = Producer(client, "open", timeout_ms=900_000)
    still.init()
    still.send("t", {0: [b"open"], 3: [b"open", b"open"]})
    # Long enough for the group member to expire, and for the broker to note that every write is durable.
    world.scheduler.advance(30_000)
    return still


def _compacted(world: SimNode) -> None:
    for number in range(30):
        data = build_batch([Record(b"key %d" % (number % 4), b"value %d" % number, timestamp=1)])
        answer = world.client().ask(ApiKey.PRODUCE, 9, **produce_fields("c", {0: data}))
        assert answer.responses[0].partition_responses[0].error_code is ErrorCode.none
        if number == 20:
            seal(world, topic="c")
    world.scheduler.advance(10_000)


def _image(name: str, world: SimNode, **options: Any) -> Image:
    files = files_of(world.disk)
    settings = options.get("settings", {})
    return Image(
        name, files, read_all(FolderNode(files, memory=options.get("memory"), **settings)), **options
    )


def _world(**settings: Any) -> SimNode:
    return SimNode(seed=3, flush_delay_ms=0.0, **SETTINGS | settings)


def build_images() -> list[Image]:
    """Return images after a clean stop, an idle kill, an idle power cut and a busy kill, plus one with a
    checkpoint.
    """
    clean, killed, busy = _world(), _world(), _world()
    for world in (clean, killed, busy):
        _fill(world)
    for number in range(4):
        _plain(busy, "t", number, b"just now")
    large = {"segment_bytes": 1 << 22}
    checkpointed = _world(**large)
    create_topic(checkpointed.client(), "t", 2)
    for number in range(80):
        _plain(checkpointed, "t", number % 2, bytes([number]) * 14_000)
    clean.stop()
    checkpointed.stop()
    images = [
        _image("clean", clean),
        _image("killed", killed, memory=killed.disk.memory),
        _image("power cut", killed),
        _image("busy", busy, tail_may_go=True),
        _image("checkpointed", checkpointed, settings=large),
    ]
    assert any(path.endswith(".ckpt") for path in images[-1].files)
    assert sum(path.startswith("raft/metadata/") for path in images[0].files) > 1, "it has no snapshot"
    assert any(path.endswith(".1.seg") for path in images[0].files), "nothing was compacted"
    return images


# -- reading


class Unreadable(Exception):
    """A consumer detected the damage, through an error response or a bad checksum."""


def _read(world: FolderNode, topic: str, partition: int, committed: bool) -> list[tuple[int, bytes | None]]:
    """Return the offsets and values that are visible at this isolation level."""
    client = world.client()
    found: list[tuple[int, bytes | None]] = []
    position = list_offset(client, topic, partition, at=-2)
    end = list_offset(client, topic, partition, committed=committed)
    while position < end:
        one = fetch_one(client, topic, position, partition, committed=committed)
        if one.error_code is not ErrorCode.none:
            raise Unreadable(f"{one.error_code.name} at {position}")
        assert one.records, f"{topic}-{partition}: nothing at {position} below {end}: a reader would be stuck"
        for data, header in _batches(bytes(one.records)):
            try:
                check_crc(data, header)
                records = [] if header.is_control else list(iterate_records(data))
            except KafkaError as error:
                raise Unreadable(error.message) from error
            found += [(record.offset, record.value) for record in records if record.offset >= position]
            position = header.last_offset + 1
    return found


def _batches(records: bytes) -> Iterator[tuple[bytes, BatchHeader]]:
    while len(records) >= BATCH_HEADER_SIZE:
        try:
            header = parse_header(records)
        except KafkaError as error:
            raise Unreadable(error.message) from error
        yield records[: header.size_bytes], header
        records = records[header.size_bytes :]


def read_all(world: FolderNode) -> Truth:
    """Read everything that clients can see. Raises Unreadable if they would detect damage."""
    records: Read = {}
    starts: dict[tuple[str, int], int] = {}
    for topic in world.node.topics:
        for index in range(len(topic.partitions)):
            starts[topic.name, index] = list_offset(world.client(), topic.name, index, at=-2)
            for committed_only in (True, False):
                records[topic.name, index, committed_only] = _read(world, topic.name, index, committed_only)
    client = world.client()
    return Truth(records, starts, committed(client, "g") | committed(client, "simple"))


# -- checking


class SilentDamage(AssertionError):
    """Clients see different data, and no error was reported."""


@contextmanager
def _warnings() -> Iterator[list[str]]:
    """Collect the broker's warnings. The list is filled when the block ends."""
    lines: list[str] = []
    handler = BufferingHandler(capacity=10_000)
    logging.getLogger("sealog").addHandler(handler)
    try:
        yield lines
    finally:
        logging.getLogger("sealog").removeHandler(handler)
        lines += [record.getMessage() for record in handler.buffer]


def outcome(image: Image, files: Files) -> str:
    """Start on a damaged copy of the image, and return "refused", "served", "unreadable" or "cut".

    Raises:
        SilentDamage: Clients see wrong data. Any other exception is a failure too: a crash without a message.
    """
    try:
        with _warnings() as logged:
            world = FolderNode(files, memory=image.memory, **image.settings)
    except REFUSALS as error:
        return "refused" if str(error).strip() else "refused without a message"
    try:
        found = read_all(world)
    except Unreadable:
        return "unreadable"
    truth = image.truth
    if found == truth:
        return "served"
    if image.tail_may_go and any("a torn tail" in line for line in logged):
        _check_cut(found, truth)
        return "cut"
    raise SilentDamage(_difference(found, truth))


def _check_cut(found: Truth, truth: Truth) -> None:
    """Check that only the tail is missing, consistently for all readers."""
    if (found.starts, found.offsets) != (
        truth.starts,
        truth.offsets,
    ) or found.records.keys() != truth.records.keys():
        raise SilentDamage(_difference(found, truth))
    for (topic, partition, committed_only), there in truth.records.items():
        got = found.records[topic, partition, committed_only]
        end = max((offset + 1 for offset, _ in found.records[topic, partition, False]), default=0)
        if got != [one for one in there if one[0] < end]:
            raise SilentDamage(_difference(found, truth))


def _difference(found: Truth, truth: Truth) -> str:
    lines = [f"log starts {found.starts}, not {truth.starts}"] if found.starts != truth.starts else []
    if found.offsets != truth.offsets:
        lines.append(f"offsets {found.offsets}, not {truth.offsets}")
    for at in sorted(truth.records.keys() | found.records.keys()):
        there, got = truth.records.get(at), found.records.get(at)
        if there != got:
            lines.append(f"{at}: {len(got or [])} records instead of {len(there or [])}")
    return "; ".join(lines) or "nothing differs"


# -- damaging


def _at_used(data: bytes, chance: random.Random) -> int:
    """Return a position, usually outside the preallocated zeros at the end of the file."""
    used = len(data.rstrip(b"\0")) or 1
    return chance.randrange(used if chance.random() < 0.95 else len(data) or 1)


def _flip(data: bytes, chance: random.Random) -> bytes:
    out = bytearray(data)
    if out:
        out[_at_used(data, chance)] ^= 1 << chance.randrange(8)
    return bytes(out)


def _zeros(data: bytes, chance: random.Random) -> bytes:
    out = bytearray(data)
    at = _at_used(data, chance) // 512 * 512
    size = min(512 * chance.randint(1, 8), max(0, len(out) - at))
    out[at : at + size] = bytes(size)
    return bytes(out)


def _cut(data: bytes, chance: random.Random) -> bytes:
    return data[: _at_used(data, chance)]


def _duplicated(data: bytes, chance: random.Random) -> bytes:
    """Copy a span of bytes over the bytes that follow it."""
    out = bytearray(data)
    at = _at_used(data, chance)
    piece = out[at : at + chance.choice((64, 512, 4096))]
    out[at + len(piece) : at + 2 * len(piece)] = piece
    return bytes(out)


def _shifted(data: bytes, chance: random.Random) -> bytes:
    at = _at_used(data, chance)
    return data[:at] + bytes(chance.choice((1, 7, 512))) + data[at:]


DAMAGES: tuple[Callable[[bytes, random.Random], bytes], ...] = (
    _flip,
    _flip,
    _zeros,
    _cut,
    _duplicated,
    _shifted,
)


def damaged(image: Image, chance: random.Random) -> tuple[Files, str]:
    """Return a copy with one file damaged, removed or replaced, and a description of the change."""
    files = dict(image.files)
    path = chance.choice(sorted(path for path in files if path != "lock"))
    how = chance.random()
    if how < 0.06:
        del files[path]
        return files, f"{path} is gone"
    if how < 0.12:
        folder, kind = path.rpartition("/")[0], path.rpartition(".")[2]
        others = sorted(p for p in files if p != path and (p.startswith(folder) or p.endswith(kind)))
        if others:
            other = chance.choice(others)
            files[path] = files[other]
            return files, f"{path} has the bytes of {other}"
    damage = chance.choice(DAMAGES)
    files[path] = damage(files[path], chance)
    return files, f"{damage.__name__[1:]} in {path}"
