"""Flips bits in the flushed data of cluster nodes, and requires that each node repairs itself."""

from __future__ import annotations

from typing import NamedTuple

from broker.metadata.data_directory import HARD_STATES
from broker.replicas.raft.damaged_files import DAMAGED
from broker.replicas.raft.hard_states import _SECTOR, SECTOR_BYTES
from storage.segment.format import ENTRY, ENTRY_HEADER_BYTES, GUARDED_BYTES, HEADER_BLOCK_BYTES
from storage.segment.segment_file import Segment
from tests.simulation.actors.operators import POLL_MS, Operator
from tests.simulation.engine.cluster_machine import ClusterMachine
from tests.support.sim.disk import Directory, Inode, SimDisk

RESTART_MS = (0, 0, 100, 600)
"""How long after the damage a node is restarted."""
ROLL_MS = 600
"""How long damage in an active segment may go unnoticed before the segment is sealed for the scrubber."""


class Region(NamedTuple):
    """Bytes of a file that the node knows to be flushed, so that it cannot take their damage for a torn write."""

    path: str
    start: int
    end: int
    active_group: int | None = None
    """The Raft group, if the file is a segment that has not been sealed."""
    unused: range = range(0)
    """Bytes that are never read, so their damage is never found."""


class BitRot(Operator):
    """Damages one file at a time, and only after the last damage is repaired. A majority is thus always intact."""

    async def operate(self) -> None:
        nodes = self.world.cluster_nodes()
        self.process.spawn(self._watch_intact_nodes())
        await self.until(lambda: all(node.is_healthy for node in nodes), "the nodes do not start")
        while True:
            await self.pause(self.options["every_ms"])
            if self.over:
                return
            machine, kind = self.random.choice(nodes), self.random.choice(self.options["kinds"])
            if machine.is_healthy and (regions := REGIONS[kind](machine)):
                await self._damage(machine, kind, self.random.choice(regions))

    async def _damage(self, machine: ClusterMachine, kind: str, region: Region) -> None:
        path, start, end, group, unused = region
        is_segment = path.endswith(".seg")
        # The header block would otherwise get most of the damage to a small segment.
        skips_header = is_segment and end > HEADER_BLOCK_BYTES and self.random.random() < 0.85
        position = self.random.randrange(HEADER_BLOCK_BYTES if skips_header else start, end)
        if position in unused:
            return
        inode = machine.disk._inode(path)
        flipped = inode.cached.read(position, 1)[0] ^ sum(
            1 << bit for bit in self.random.sample(range(8), self.random.choice((1, 1, 3)))
        )
        machine.disk.overwrite(path, position, bytes([flipped]))
        machine.damaged_path = path
        machine.postponed_rebuilds.clear()
        damaged = inode.cached.read(start, end - start)
        where = f"{kind} of {machine.name}, {path} at {position} of {end}"
        self.say(f"damaged {where}")
        self.world.count(f"fault: damaged {kind}")

        timers = []
        if not path.startswith("ranges/") or self.random.random() < 0.5:
            how = self.random.choice(("kill", "power"))
            timers.append(self.process.call_later(self.random.choice(RESTART_MS), machine.die, how))
        topic = None
        if group is not None:
            topic = machine.member.replica_manager.hosted[group].record.topic
            self.world.damaged_batches[topic] = float("inf")
        roll_ms = self.world.loop.time_ms + ROLL_MS
        last_repair = machine.member.rebuilds.recent_repair
        was_found = False

        def is_repaired() -> bool:
            nonlocal was_found, roll_ms
            if not machine.up:
                return False
            repair = machine.member.rebuilds.recent_repair
            was_found |= machine.reported_damage is not None or repair not in (None, last_repair)
            if not machine.is_healthy:
                return False
            if group is not None and self.world.loop.time_ms >= roll_ms:
                roll_ms = self.world.loop.time_ms + 3 * ROLL_MS
                for node in self.world.cluster_nodes():
                    node.process.call_later(0, node.roll, group)
            return not _has_bytes(machine.disk._root, start, damaged)

        await self.until(is_repaired, f"damage is not repaired: {where}", every_ms=POLL_MS / 2)
        # Otherwise a power cut could bring a deleted file back while another node is damaged.
        _write_back_directories(machine.disk._root)
        for timer in timers:
            timer.cancel()
        machine.damaged_path = None
        machine.postponed_rebuilds = machine.unfinished_rebuilds
        if topic is not None:
            self.world.damaged_batches[topic] = self.world.loop.time_ms
        self.say("repaired" if was_found else "the damaged bytes were deleted or overwritten")
        self.world.count(f"rebuilt after damaged {kind}", was_found)

    async def _watch_intact_nodes(self) -> None:
        """Report damage that has spread to another node, or that a node imagines. The repair would hide both."""
        while True:
            await self.process.sleep(POLL_MS)
            for machine in self.world.cluster_nodes():
                is_intact = machine.up and machine.damaged_path is None and not machine.disk.has_failed
                if is_intact:
                    machine.postponed_rebuilds &= machine.unfinished_rebuilds
                if is_intact and (damage := machine.reported_damage) is not None:
                    self.world.faults_found.append(f"{machine.name} was not damaged, but reports: {damage}")
                    return


def _has_bytes(directory: Directory, position: int, data: bytes) -> bool:
    """Return whether a file in use has `data` at `position`. Splits link files, so the path may have changed."""
    return any(
        data in (node.cached.read(position, len(data)), node.durable.read(position, len(data)))
        if isinstance(node, Inode)
        else name != DAMAGED and _has_bytes(node, position, data)
        for name, node in directory.cached.items()
    )


def _write_back_directories(directory: Directory) -> None:
    """Make all names durable, as the kernel may do at any time."""
    directory.settle(len(directory.pending))
    for node in directory.cached.values():
        if isinstance(node, Directory):
            _write_back_directories(node)


# What may be damaged. The last writes of a log are left out: see docs/operations/disk-full-and-repair.md, "Limits".


def _segments(machine: ClusterMachine, *, of_shards: bool) -> list[Region]:
    """Return the sealed and the active segments, weighted so that each kind is drawn about as often."""
    sealed, active = [], []
    for hosted in machine.member.replica_manager.active():
        if hosted.record.holds_shards == of_shards and hosted.replica is not None:
            for segment in hosted.replica.segments:
                if not machine.disk.exists(segment.path):
                    continue
                if segment.state == "SEALED":
                    end_mark = range(segment.end, segment.end + GUARDED_BYTES)
                    sealed.append(Region(segment.path, 0, segment.file_size, unused=end_mark))
                elif end := _watermark(machine.disk, segment):
                    active.append(Region(segment.path, 0, end, hosted.number))
    return sealed + active * max(1, len(sealed) // max(1, len(active)))


def _watermark(disk: SimDisk, segment: Segment) -> int:
    """Return the highest durable watermark in the segment's flushed and committed entries."""
    content = disk._inode(segment.path).durable
    position, watermark = HEADER_BLOCK_BYTES, 0
    while position < min(segment.durable_end, segment.committed_end):
        _, _, _, size, _, _, _, durable = ENTRY.unpack(content.read(position, ENTRY_HEADER_BYTES))
        position, watermark = position + ENTRY_HEADER_BYTES + size, max(watermark, durable)
    return watermark


def _metadata_log(machine: ClusterMachine) -> list[Region]:
    """Return the entries that a start reads. The scrubber does not visit the metadata."""
    return [
        Region(segment.path, 0, end)
        for segment in machine.member.metadata.log.replica.segments
        if (end := segment.end if segment.state == "SEALED" else _watermark(machine.disk, segment))
    ]


def _hard_states(machine: ClusterMachine) -> list[Region]:
    inode = machine.disk._inode(HARD_STATES)
    starts = () if inode.pending else range(0, len(inode.durable), SECTOR_BYTES)
    return [Region(HARD_STATES, start, start + _SECTOR.size) for start in starts]


REGIONS = {
    "segment": lambda machine: _segments(machine, of_shards=False),
    "shard journal": lambda machine: _segments(machine, of_shards=True),
    "metadata log": _metadata_log,
    "hard state": _hard_states,
}
