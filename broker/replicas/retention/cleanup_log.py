"""One replica of a range, as retention and compaction see it."""

from __future__ import annotations

from broker.replicas.hosted import HostedReplica, Stage
from broker.replicas.manager import ReplicaManager
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from raftish.core.progress import Stage as Sending
from storage.cleanup.log import CleanupLog
from storage.cleanup.policy import CleanupPolicy
from storage.segment.segment_file import Segment


class ReplicaLog(CleanupLog):
    """The replica that `hosted` has open now."""

    def __init__(
        self,
        hosted: HostedReplica,
        topic: ReplicatedTopic,
        replica_manager: ReplicaManager,
        topics: RangeTopics,
    ) -> None:
        assert hosted.replica is not None
        assert hosted.deleter is not None
        super().__init__(topic.name, topic.id, hosted.replica)
        self.hosted = hosted
        self.owner = topic
        self.deleter = hosted.deleter
        self._replica_manager = replica_manager
        self._topics = topics

    @property
    def is_open(self) -> bool:
        replica = self.replica
        return (
            self.hosted.stage is Stage.HERE
            and replica.state == "OPEN"
            and self._topics.get(self.topic) is self.owner
            and replica.last < len(self.owner.partitions)
            and all(self.owner.partitions[number].log is replica for number in self.partition_numbers())
        )

    @property
    def leads(self) -> bool:
        group = self.hosted.range
        return (
            group is not None
            and group.leads
            and group.has_committed_in_term
            and not self.hosted.record.retired
        )

    @property
    def may_rewrite(self) -> bool:
        """Whether a cleanup job may start now."""
        source, number = self._replica_manager.refills.source, self.hosted.number
        # The successors of a split or merge are about to link to the files, or another node is copying them.
        is_shared = bool(self.hosted.record.becomes) or self.replica.is_retired or source.is_serving(number)
        return (
            self.deleter.is_idle
            and not self.deleter.is_pinned
            and not is_shared
            and self.hosted.snapshot_install is None
        )

    def policy(self) -> CleanupPolicy:
        return self.owner.rules.cleanup

    def last_stable_offset(self, number: int) -> int:
        return self.owner.partitions[number].last_stable_offset

    def has_older_remote_records(self, number: int) -> bool:
        partition = self.owner.partitions[number]
        return partition.earliest_offset < partition.log_start_offset

    def pinned_segments(self) -> set[Segment]:
        """A rewritten segment leaves the Raft log, so a follower that still needed it would need a snapshot."""
        needed = needed_from(self.hosted)
        return {
            segment
            for segment in self.replica.chain.own_segments
            if needed is not None and segment.numbering.last_index >= needed
        }


def needed_from(hosted: HostedReplica) -> int | None:
    """Return the first Raft index that a responsive follower still needs. None if this node does not lead the range."""
    group = hosted.range.group if hosted.range is not None else None
    if group is None or group.raft.leadership is None:
        return None
    raft = group.raft
    return min(
        (
            progress.match + 1
            for node, progress in group.raft.leadership.progress.items()
            if node != raft.node_id
            and progress.stage is not Sending.SNAPSHOT
            and progress.is_responsive(raft.now_ms)
        ),
        default=None,
    )
