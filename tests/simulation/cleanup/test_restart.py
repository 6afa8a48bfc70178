"""A restart reads footers, checkpoints and the active tail, whatever kind of producer wrote the data."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.cleanup.world import World
from tests.support.sim.disk import SimFile
from wire.errors import ErrorCode

DATA_BYTES = 100 * 16_000


@pytest.mark.parametrize("transactions", ["none", "one open at each end"])
def test_a_restart_does_not_read_plain_records(
    world: World, transactions: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.create_topic({"segment.bytes": 1 << 18})
    producers = [world.transaction(name) for name in ("first", "last")] if transactions != "none" else []
    for producer in producers[:1]:
        world.write(0, (b"first", b"1"), producer=producer)
    world.fill(0, DATA_BYTES)
    for producer in producers[1:]:
        world.write(0, (b"last", b"1"), producer=producer)
    world.seal()
    world.advance(1_000)
    filler_read = 0
    pread = SimFile.pread

    def counting(file: SimFile, size_bytes: int, position: int) -> bytes:
        nonlocal filler_read
        data = pread(file, size_bytes, position)
        filler_read += data.count(b"x" * 1_000) * 1_000
        return data

    with monkeypatch.context() as patch:
        patch.setattr(SimFile, "pread", counting)
        world.restart()
    assert filler_read < 50_000 * len(world.nodes)
    if producers:
        assert world.read(0) == [], "the open transactions were found"
    for producer in producers:
        producer.client = world.coordinator(producer.name)
        assert producer.end(commit=producer.name == "last") is ErrorCode.none
    keys = [key for key, _ in world.read(0)]
    assert keys == [b"filler"] * 100 + ([b"last"] if producers else [])


def test_a_clean_restart_does_not_read_the_active_segment_either(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.create_topic({"segment.bytes": 1 << 26})
    world.fill(0, DATA_BYTES)
    world.seal()
    world.fill(0, DATA_BYTES)
    world.advance(200)
    read_bytes: Counter[str] = Counter()
    pread = SimFile.pread

    def counting(file: SimFile, size_bytes: int, position: int) -> bytes:
        data = pread(file, size_bytes, position)
        # The zeros of preallocated space are read in order to find the end of a log, however long it is.
        read_bytes[file.path] += len(data.rstrip(b"\0"))
        return data

    with monkeypatch.context() as patch:
        patch.setattr(SimFile, "pread", counting)
        world.restart_cleanly()
    assert 0 < read_bytes.total() < 100_000 * len(world.nodes), read_bytes
    assert len(world.read(0)) == 200
