"""Computes the key under which the model checker treats two states as equal.

The key covers everything that affects later observable behaviour. It omits what has no effect within the bounds:

- The order of batches in the metadata log. Recovery builds a map from the log, so the log counts as three
  maps: durable, durable after the flush in progress, and written. A crash leaves one of them.
- The durable watermark in a frame, unless a flush of the file has failed. Recovery uses it only to tell
  damage from a torn tail, and to avoid rewriting data that the next flush covers anyway.
- Wall-clock time. Timestamps in records count as equal, and deadlines lie beyond all remaining timers.
  Timers count only if they can still fire, each with its remaining delay.
- Correlation ids.

A file whose flush has failed is compared byte by byte.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from functools import lru_cache
from typing import Any

import msgpack

from tests.simulation.model.held_disk import HeldDisk
from tests.simulation.model.world import CRASHES, Keep, World
from tests.support.sim.disk import Directory, Inode
from txn.store import frames

FIRST_MS = 1_700_000_000_000
LAST_MS = FIRST_MS + 100_000_000
"""Timestamps lie in this interval, and no other number in a record does."""


def key(world: World) -> int:
    """Return a hash that is equal for equivalent states."""
    return hash(
        (
            frozenset(_files(world.disk)),
            tuple(sorted(world.left.items())),
            tuple((script.position, bool(script.waiting), tuple(script.heard)) for script in world.scripts),
            tuple(_partitions(world)),
            tuple(_transactions(world)),
            tuple(_timers(world)),
        )
    )


def crash_key(world: World, how: str) -> int:
    """Return a hash of what survives a crash: the disk, the progress of clients and the offsets readers saw."""
    keep, _ = CRASHES[how]
    return hash(
        (
            how,
            frozenset(_left_by_crash(world.disk._root, "", keep)),
            tuple(sorted(world.left.items())),
            tuple((script.position, bool(script.waiting), tuple(script.heard)) for script in world.scripts),
            tuple(_partitions(world)),
        )
    )


# -- disk state


def _left_by_crash(folder: Directory, path: str, keep: Keep) -> Iterator[Hashable]:
    """Yield the contents that survive a crash. A kill keeps both flushed and unflushed data."""
    all_of_it = {None: None, "all": True, "none": False}[keep(path) if callable(keep) else keep]
    yield (
        path,
        all_of_it is not False and tuple(sorted(folder.cached)),
        all_of_it or tuple(sorted(folder.durable)),
    )
    for name, node in (folder.durable if all_of_it is False else folder.cached).items():
        child = f"{path}/{name}" if path else name
        if isinstance(node, Directory):
            yield from _left_by_crash(node, child, keep)
            continue
        mode = keep(child) if callable(keep) else keep
        if node.lost or mode is None:
            yield child, mode, _file(node, 0, child)
        else:
            durable, _, cached = _file(node, 0, child)
            yield child, cached if mode == "all" else durable


def _files(disk: HeldDisk) -> Iterator[Hashable]:
    yield from disk.held
    yield from _folder(disk, disk._root, "")


def _folder(disk: HeldDisk, folder: Directory, path: str) -> Iterator[Hashable]:
    if folder.pending:
        covered = disk.covered.get(("flush_dir", path), 0)
        soon = dict(folder.durable)
        for names in folder.pending[:covered]:
            soon.update({name: node for name, node in names.items() if node is not None})
        yield path, tuple(sorted(folder.durable)), tuple(sorted(soon)), tuple(sorted(folder.cached))
    for name, node in folder.cached.items():
        child = f"{path}/{name}" if path else name
        if isinstance(node, Directory):
            yield from _folder(disk, node, child)
        else:
            yield child, _file(node, disk.covered.get(("flush", child), 0), child)


def _file(node: Inode, covered: int, path: str) -> tuple[Hashable, ...]:
    """Return the file's contents: durable, durable after the flush in progress, and written."""
    durable, cached = bytes(node.durable), bytes(node.cached)
    if node.lost:
        lost = tuple((at, None if data is None else bytes(data)) for at, data in node.lost)
        return durable, len(node.pending), covered, cached, lost
    soon = durable
    if covered:
        image = node.durable.copy()
        for at, data in node.pending[:covered]:
            image.apply(at, data)
        soon = bytes(image)
    if path.startswith("metadata/log-"):
        return _records(durable), _records(soon), _records(cached)
    return durable, soon, cached


@lru_cache(maxsize=100_000)
def _records(content: bytes) -> Hashable:
    """Return the map that a metadata log file encodes, or its bytes if it has an incomplete frame."""
    if len(content) < frames.HEADER_BYTES:
        return content
    _, number = frames.read_file_header("", content)
    reader = frames.FrameReader(number)
    records: dict[str, Hashable] = {}
    for frame in reader.feed(content[frames.HEADER_BYTES :]):
        if frame.kind == frames.BATCH:
            _, puts, deletes = msgpack.unpackb(frame.payload, strict_map_key=False)
            for name, value in zip(puts[::2], puts[1::2], strict=True):
                records[name] = _timeless(value)
            for name in deletes:
                records.pop(name, None)
    return content if reader.finish().dropped_bytes else frozenset(records.items())


def _timeless(value: Any) -> Hashable:
    if isinstance(value, dict):
        return tuple((name, _timeless(one)) for name, one in sorted(value.items()))
    if isinstance(value, list):
        return tuple(map(_timeless, value))
    if isinstance(value, int) and FIRST_MS <= value < LAST_MS:
        return "some time"
    return value  # type: ignore[no-any-return]


# -- memory state


def _partitions(world: World) -> Iterator[Hashable]:
    for partition in world.partitions():
        yield partition.high_watermark, partition.last_stable_offset, partition.end_offset


def _transactions(world: World) -> Iterator[Hashable]:
    """Yield the in-memory state of each transactional id, then the pending resolution work in order."""
    for held in sorted(world.node.coordinator._ids, key=lambda held: held.name):
        state = held.open.state.value if held.open is not None else ""
        yield held.name, held.producer_id, held.epoch, held.busy, len(held.waiting), state
    settlement = world.node._settlement
    held_back = {finished for heap in settlement._held._heaps.values() for _, _, finished in heap}
    for finished in [*sorted(held_back, key=lambda one: one.key), *settlement._queue]:
        parts = [
            (partition.index, segment_id, write.first, write.last)
            for partition, segments in finished.writes.items()
            for segment_id, write in segments.items()
        ]
        yield finished.key, finished.has_header, finished.aborted, tuple(parts)


def _timers(world: World) -> Iterator[Hashable]:
    """Yield the timers that can fire within the remaining ticks, in order. New timers can only displace them."""
    scheduler = world.scheduler
    left = world.left.get("tick", 0)
    if left:
        alive = sorted(entry for entry in scheduler._timers if not entry[3].cancelled)
        for due_ms, _, _, timer in alive[:left]:
            yield timer.callback.__qualname__, due_ms - scheduler._now_ms
