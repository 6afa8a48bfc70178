"""Tests reading a sealed segment from another process without a broker, in place or as a copy."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from storage.log.sealed import NotResolved, NotSealed, open_sealed
from storage.segment.format import GUARDED_BYTES, CorruptLog, sidecar_path
from tests.support.sim.layout import seal
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic
from tests.support.sim.sealed import export, sealed_paths, segment_paths

ROOT = Path(__file__).resolve().parents[4]

READER = """
import json, sys
from storage.log.sealed import open_sealed
from wire.records.encoding import iterate_records
with open_sealed(sys.argv[1]) as segment:
    values = {p: [(r.offset, r.value.decode()) for b in segment.committed(p) for r in iterate_records(b.data)]
              for p in segment.partitions}
    shape = [segment.topic, segment.header.segment_id, sum(1 for _ in segment.entries())]
packages = sorted({name.split('.')[0] for name in sys.modules} & {'broker', 'txn', 'asyncio', 'uvloop', 'threading'})
print(json.dumps([shape, values, packages]))
"""


@pytest.fixture(scope="module")
def world() -> SimNode:
    """Return a node with a sealed, resolved segment (4 batches in partition 0, 2 in partition 1) and an active one."""
    world = SimNode()
    create_topic(world.client(), "t", 3)
    producer = Producer(world.client(), "p")
    producer.init()
    for number in range(4):
        producer.send(
            "t", {0: [b"%d" % number, b"x" * 20_000], **({1: [b"%d" % number]} if number % 2 else {})}
        )
        producer.end(commit=number != 1)
        world.scheduler.advance(1_000)
    seal(world)
    producer.send("t", {0: [b"active"]})
    producer.end()
    world.scheduler.advance(3_000)
    return world


@pytest.fixture
def path(world: SimNode, tmp_path: Path) -> Path:
    """Copy the sealed segment to a real directory."""
    (sealed,) = sealed_paths(world)
    return export(world, tmp_path / "data") / sealed


def test_another_process_reads_it(path: Path) -> None:
    def read(where: Path) -> object:
        done = subprocess.run(
            [sys.executable, "-c", READER, str(where)], cwd=ROOT, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    found = read(path)
    assert found == [
        ["t", int(path.stem), 6],
        {"0": [[n, "x" * 20_000 if n % 2 else str(n // 2)] for n in (0, 1, 4, 5, 6, 7)], "1": [[1, "3"]]},
        ["threading"],  # imported by the writing code; a reader starts no threads
    ]
    copy = path.parent.parent / "a copy.seg"
    shutil.copy(path, copy)
    shutil.copy(sidecar_path(str(path)), sidecar_path(str(copy)))
    assert read(copy) == found


def test_every_offset_is_found(path: Path) -> None:
    with open_sealed(str(path)) as segment:
        for start in range(10):
            assert [batch.base_offset for batch in segment.batches(0, start)] == list(
                range(start // 2 * 2, 8, 2)
            )
            assert [one.base_offset for one in segment.committed(0, start)] == [
                base for base in (0, 4, 6) if base + 1 >= start
            ]
        entries = list(segment.entries())
        assert entries[-1].end < segment.entries_end < segment.size_bytes == path.stat().st_size
        assert {entry.partition for entry in entries} == set(segment.partitions) == {0, 1}
        with pytest.raises(KeyError):
            next(segment.batches(2))


def test_open_segment_stays_readable_after_its_file_is_removed(path: Path) -> None:
    with open_sealed(str(path)) as segment:
        Path(sidecar_path(str(path))).unlink()
        path.unlink()
        assert [batch.base_offset for batch in segment.committed(0)] == [0, 4, 6]
        assert segment.topic == "t"


def test_unusable_files_raise_clear_errors(world: SimNode, path: Path, tmp_path: Path) -> None:
    active = next(tmp_path / "data" / one for one in segment_paths(world) if path.name not in one)
    with pytest.raises(NotSealed, match=active.name):
        open_sealed(str(active))
    with pytest.raises(FileNotFoundError):
        open_sealed(str(tmp_path / "nowhere" / "x.seg"))
    assert not (tmp_path / "nowhere").exists(), "reading makes no folder"
    (tmp_path / "x.seg").write_bytes(b"a file of another program" * 1_000)
    with pytest.raises(CorruptLog, match="not a segment file"):
        open_sealed(str(tmp_path / "x.seg"))
    alone = tmp_path / "alone.seg"
    shutil.copy(path, alone)
    with open_sealed(str(alone)) as segment:
        assert (segment.settled, segment.topic) == (None, None)
        assert len(list(segment.batches(0))) == 4
        with pytest.raises(NotResolved, match="alone"):
            next(segment.committed(0))


def test_damage_is_named_with_its_position(path: Path) -> None:
    content = bytearray(path.read_bytes())
    with open_sealed(str(path)) as segment:
        entries = [entry for entry in segment.entries() if entry.partition == 0]
        footer = segment.entries_end
    for entry in entries:
        for at in (entry.position + 2, entry.position + 30, entry.position + 200, entry.end - 1):
            damaged = bytearray(content)
            damaged[at] ^= 1
            path.write_bytes(damaged)
            with open_sealed(str(path)) as segment, pytest.raises(CorruptLog) as raised:
                list(segment.batches(0))
            assert raised.value.path == path.name
            assert entries[0].position <= raised.value.position <= at
            with open_sealed(str(path)) as segment, pytest.raises(CorruptLog) as raised:
                list(segment.entries())
            assert raised.value.position == entry.position
    damaged = bytearray(content)
    damaged[footer + GUARDED_BYTES + 7] ^= 1
    path.write_bytes(damaged)
    with open_sealed(str(path)) as segment, pytest.raises(CorruptLog, match="index of partition 0"):
        list(segment.batches(0))
