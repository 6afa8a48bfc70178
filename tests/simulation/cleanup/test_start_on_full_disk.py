"""A node starts on a disk without a single free block, so that it serves reads and topics can be deleted."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from broker.cli.main import serve
from tests.simulation.cleanup.world import World
from tests.support.sim.disk import SimDisk, SimFile
from wire.apis import ApiKey
from wire.errors import ErrorCode

BLOCK_BYTES = 4096
RECORD = b"k", b"value"


@contextmanager
def no_free_blocks() -> Iterator[None]:
    """No file can grow into another block. Another program takes at once whatever is freed."""
    write, allocate = SimFile._write, SimFile.allocate

    def check(file: SimFile, end: int) -> None:
        if end > -(-len(file.inode.cached) // BLOCK_BYTES) * BLOCK_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), file.path)

    def checked_write(file: SimFile, data: bytes, position: int) -> int:
        check(file, position + len(data))
        return write(file, data, position)

    def checked_allocate(file: SimFile, position: int, size_bytes: int) -> None:
        check(file, position + size_bytes)
        allocate(file, position, size_bytes)

    with (
        patch.object(SimFile, "_write", checked_write),
        patch.object(SimFile, "allocate", checked_allocate),
        patch.object(SimDisk, "space", lambda _: (1 << 40, 0)),
    ):
        yield


def delete(world: World, name: str) -> None:
    (folder,) = {path for node in world.nodes for path in world.directories(node, name)}
    answer = world.client().ask(ApiKey.DELETE_TOPICS, 4, topic_names=(name,), timeout=30_000)
    assert answer.responses[0].error_code is ErrorCode.none
    world.advance(1_000)
    assert not any(world.disk(node).exists(folder) for node in world.nodes)


def prepare(world: World) -> None:
    world.create_topic({})
    world.create_topic({}, name="other")
    world.write(0, RECORD)
    world.transaction("tx")
    world.advance(500)


@pytest.mark.parametrize("restart", ["restart", "restart_cleanly"])
def test_a_node_starts_serves_reads_and_deletes_topics(world: World, restart: str) -> None:
    prepare(world)
    with no_free_blocks():
        getattr(world, restart)()
        assert world.read(0) == [RECORD]
        delete(world, "other")
    world.advance(1_000)
    world.write(0, RECORD)
    world.restart()
    assert world.read(0) == [RECORD] * 2


def test_the_metadata_log_keeps_its_reserved_space_over_a_start() -> None:
    world = World(1)
    prepare(world)
    with no_free_blocks():
        world.restart()
        for number in range(60):
            world.alter({"retention.bytes": (1 << 30) + number})
        delete(world, "other")


def test_a_log_whose_torn_tail_was_cut_gets_a_leader(world: World) -> None:
    """The cut gives up the segment's reserved space."""
    prepare(world)
    for node in world.nodes:
        for hosted in world.node(node).replica_manager.active():
            segment = hosted.replica.active
            world.disk(node).overwrite(segment.path, segment.end, b"torn")
    with no_free_blocks():
        world.restart()
        assert world.read(0) == [RECORD]
        world.transaction("tx")


def test_a_replica_that_needs_space_to_open_does_not_stop_the_node() -> None:
    """The power cut has taken the new segment of a roll."""
    world = World(1)
    prepare(world)
    log = world.partitions(0)[0].log
    assert log.roll()
    log.segments[0].file().flush()
    with no_free_blocks():
        world.single.cut_power(keep="none")
        assert world.node(0).replica_manager.faulty()
        delete(world, "other")
    world.advance(3_000)
    assert world.read(0) == [RECORD]


def test_a_single_broker_starts_although_its_coordinator_cannot_write() -> None:
    world = World(1)
    prepare(world)
    segment = world.node(0).replica_manager.replica_of(world.node(0).topics.shard_groups[0]).active
    # Leave room for the no-op of the new leader, but for no record.
    while not 100 <= -segment.end % BLOCK_BYTES < 180:
        world.transaction("tx")
    world.disk(0).overwrite(segment.path, segment.end, b"torn")
    with no_free_blocks():
        world.restart()
        assert world.node(0).shards.is_loading
        assert world.read(0) == [RECORD]
        delete(world, "other")
    world.advance(1_000)
    assert world.transaction("tx").epoch > 0


def test_a_start_that_cannot_even_overwrite_fails_and_loses_nothing(world: World) -> None:
    """On a copy-on-write file system, the terms, votes and suspect marks need free space too."""
    prepare(world)
    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with patch.object(SimFile, "_write", side_effect=full), pytest.raises(OSError, match="No space"):
        world.restart()
    if world.is_cluster:
        world.cluster.heal()
        world.cluster.controller()
    world.restart()
    assert world.read(0) == [RECORD]


def test_the_command_says_what_to_do_about_a_full_disk(tmp_path: Path) -> None:
    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with (
        patch("broker.app.serve.serve", side_effect=full),
        patch("broker.monitoring.logs.configure_logging"),
        patch("broker.cli.main.avoid_unused_imports"),
    ):
        result = CliRunner().invoke(serve, ["--data", str(tmp_path)])
    assert result.exit_code == 1
    assert f"{tmp_path}: the disk is full" in result.output
