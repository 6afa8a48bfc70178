"""Marks a node's replicas for a rebuild when its data directory is wiped or stale, or its metadata is damaged.

`RebuildDriver` does the rest. A node that lost its data directory does not know which replicas it had. Its
`LossRecord` says so until the node has caught up with the metadata, and every replica that is created before
then is marked too. See docs/raft.md, "Rebuilding lost state".
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from broker.metadata.data_directory import METADATA_DIRECTORY
from broker.metadata.fatal import Fatal
from broker.replicas.raft.damaged_files import set_aside
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.loss_record import LossRecord
from broker.replicas.raft.metadata_group import METADATA_GROUP, MetadataGroup
from raftish.host.host import Host
from raftish.tasks import completion
from storage.io.disk import Disk
from storage.segment.format import CorruptLog, UnknownFormat

log = logging.getLogger("sealog")

_ADVICE: Final = (
    "Use the right data directory, or set repair_damaged_replicas = true to rebuild this node from its peers"
)


class LostState:
    """The constructor continues an interrupted `mark`. All methods block and raise OSError.

    Args:
        may_rebuild: The setting `repair_damaged_replicas`.
    """

    def __init__(
        self, disk: Disk, losses: LossRecord, hard_states: HardStateTable, host: Host, *, may_rebuild: bool
    ) -> None:
        self._disk = disk
        self._losses = losses
        self._hard_states = hard_states
        self._host = host
        self._may_rebuild = may_rebuild
        self._knows_its_replicas = False
        if losses.content.has_lost_replicas:
            self._mark_replicas()

    def mark(self, reason: str) -> None:
        """Durably take all replicas out of their Raft groups until they are rebuilt.

        Raises:
            Fatal: Rebuilding is turned off.
        """
        if not self._may_rebuild:
            raise Fatal(f"{reason}. {_ADVICE}")
        log.error("This node has lost data and rebuilds its replicas from its peers: %s", reason)
        if not self._knows_its_replicas:
            self._losses.content.has_lost_replicas = True
            self._losses.store()
        self._mark_replicas()

    def _mark_replicas(self) -> None:
        table = self._hard_states
        table.marks_new_slots = not self._knows_its_replicas
        for group in self._host.groups.values():
            group.begin_rebuild()
        for number in table.groups:
            table.write(number, table.state(number).marked_rebuilding())
        table.flush()

    async def on_replicas_known(self) -> None:
        """Stop marking new replicas, because all that this node had before its start now have a slot."""
        self._knows_its_replicas = True
        if self._hard_states.marks_new_slots:
            self._hard_states.marks_new_slots = False
            await completion(self._hard_states.when_all_durable)
            self._losses.content.has_lost_replicas = False
            self._losses.store()

    def open_metadata(self, load: Callable[[], MetadataGroup], *, has_peers: bool) -> MetadataGroup:
        """Load the metadata replica. If its files are damaged or missing, set them aside and start an empty one.

        Raises:
            CorruptLog: The files are damaged, and the replica cannot be rebuilt.
            Fatal: The files are missing, and rebuilding is turned off.
        """
        table = self._hard_states
        if not (has_peers and METADATA_GROUP in table):
            return load()
        if not self._may_rebuild:
            if not self._disk.list(METADATA_DIRECTORY):
                raise Fatal(f"the files in {METADATA_DIRECTORY} are missing. {_ADVICE}")
            return load()
        reason = f"{METADATA_DIRECTORY} is empty"
        if self._disk.list(METADATA_DIRECTORY):
            try:
                return load()
            except UnknownFormat:
                raise  # Files of a newer format are not damaged, and must not be replaced.
            except CorruptLog as damage:
                reason = str(damage)
        log.error("The cluster metadata on this node is damaged and is rebuilt from its peers: %s", reason)
        table.write(METADATA_GROUP, table.state(METADATA_GROUP).marked_rebuilding())
        table.flush()
        set_aside(self._disk, METADATA_DIRECTORY)
        return load()
