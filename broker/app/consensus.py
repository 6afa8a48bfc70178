"""Opens and closes a node's Raft state: the hard states, the host of all Raft groups, and the metadata replica."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial
from typing import Protocol

from broker.app.cluster_membership import ClusterMembership
from broker.app.environment import Environment
from broker.app.lost_state import LostState
from broker.metadata.data_directory import HARD_STATES, METADATA_DIRECTORY, make_dir_durable
from broker.metadata.fatal import Fatal
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.loss_record import LossRecord
from broker.replicas.raft.metadata_group import METADATA_GROUP, MetadataGroup
from broker.replicas.raft.metadata_log import MetadataLog
from broker.replicas.raft.peer_links import PeerLinks
from broker.replicas.raft.refill import Refills
from raftish.host.host import Host
from raftish.tasks import completion
from txn.store import MetaStore, Options

log = logging.getLogger("sealog")


class MetadataListener(Protocol):
    def on_metadata_lead(self, store: MetaStore, term: int) -> None:
        """This node leads the metadata group, and `store` accepts writes."""

    def on_metadata_follow(self) -> None:
        """That store has stopped accepting writes."""


class Consensus:
    """The Raft state of one node. The constructor blocks, and raises like that of `ClusterNode`."""

    def __init__(
        self,
        env: Environment,
        links: PeerLinks,
        losses: LossRecord,
        membership: ClusterMembership,
        listener: MetadataListener,
    ) -> None:
        node_id, peers, disk, scheduler = env.node_id, env.peers, env.disk, env.scheduler
        self._losses = losses
        self._membership = membership
        make_dir_durable(disk, "ranges")
        self.hard_states = HardStateTable(disk, scheduler, HARD_STATES, on_failed=env.fatal)
        losses.begin(self.hard_states, None if peers else scheduler)
        self.host = Host(
            node_id,
            replace(env.raft_config, detects_lost_entries=env.may_rebuild),
            scheduler,
            self.hard_states,
            links,
            env.jitter,
            tick_ms=env.raft_config.heartbeat_ms / 4,
        )
        self.lost_state = LostState(disk, losses, self.hard_states, self.host, may_rebuild=env.may_rebuild)
        self.refills = Refills(disk, scheduler, links.rpc)
        self.metadata = self.lost_state.open_metadata(
            partial(self._load_metadata, env, listener),
            has_peers=len({*peers, *membership.join.addresses}) > 1,
        )
        if self.hard_states.is_new and (self.metadata.log.last_index or disk.list("ranges")):
            raise Fatal(
                "the Raft hard state is missing although this node has logs. "
                "Start it with an empty data directory to rebuild it from its peers"
            )
        if not peers and disk.list("ranges") and not self.metadata.log.last_index:
            raise Fatal(f"the files in {METADATA_DIRECTORY} are missing although this node has ranges")

    def _load_metadata(self, env: Environment, listener: MetadataListener) -> MetadataGroup:
        metadata_log = MetadataLog(env.node_id, env.disk, env.scheduler, self._losses.ends_of(METADATA_GROUP))
        return MetadataGroup(
            metadata_log,
            env.scheduler,
            self.refills,
            on_lead=listener.on_metadata_lead,
            on_follow=listener.on_metadata_follow,
            fatal=env.fatal,
            options=Options(snapshot_log_bytes=env.config.snapshot_log_bytes),
        )

    async def join_metadata_group(self) -> bool:
        """Join once the cluster has accepted this node. Returns False if it stops first. Raises OSError or `Fatal`."""
        await self._membership.wait_until_accepted()
        if METADATA_GROUP not in self.hard_states:
            self.hard_states.add(METADATA_GROUP, 0)
        await completion(self.hard_states.when_all_durable)
        if self._membership.is_stopping:
            return False
        self.metadata.join(self.host, self.hard_states.state(METADATA_GROUP), self._membership.first_members)
        self._membership.joined(self.metadata.group)
        return True

    def close(self) -> None:
        """Close and flush the metadata replica. Record a clean stop, so the ranges must be closed already."""
        self.metadata.close()
        try:
            self.metadata.log.close()
            self._losses.close()
        except OSError as failure:
            log.error("cannot record the clean stop: %s", failure)
