"""When and what is compacted where ranges have groups of their own: each replica's sealed segments, by that node alone.

What goes is decided as on a broker alone (`storage.cleanup.compaction`), a range at a time; how the new files take
the place of the old ones is `storage.log.replicated.replica_compaction`. Replicas need not agree on when: of what
readers have
to see, the last value of every key at its offset, none of them takes anything.

Guarantees: a segment takes part when all in it is below the last stable offsets of this replica, and what somebody may
yet ask for by its place, transactional batches whose outcome is not on record, stays as it is. A leader leaves alone
what a follower that answers has not got yet, and segments that are being fetched from here: nobody has to begin anew
for its sake.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial

from broker.metadata.records import directory
from broker.replicas.compaction_queue import CompactionTurns, Turn, Worker
from broker.replicas.hosted import HostedReplica, Stage
from broker.replicas.manager import ReplicaManager
from broker.replicas.single.compactor import policy_of
from broker.replicas.single.settled_files import settled_partitions
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from broker.replicas.view import SILENT_TIMEOUTS
from raftish.core.progress import Stage as Sending
from storage.cleanup.compaction import Candidate, Choice, choose
from storage.cleanup.compaction_job import Job, JobSegment, Outcome, Rewritten
from storage.io.clock import Scheduler
from storage.log.replicated.compacted_names import Compacted
from storage.log.replicated.replica import RangeReplica
from storage.log.replicated.replica_compaction import Generations, ReplicaCompaction
from storage.segment.segment_file import Segment
from txn.participant.partition import Partition

log = logging.getLogger("sealog")

NOT_YET = Compacted(0, None, False)


class RangeCompactor:
    """Compacts one range after another, every `interval_ms`, and goes on at once where there is more to do.

    `resolved(partition)`: below that offset all outcomes are on record, as far as this node has heard."""

    def __init__(
        self,
        scheduler: Scheduler,
        topics: RangeTopics,
        replica_manager: ReplicaManager,
        worker: Worker,
        resolved: Callable[[Partition], int],
        *,
        interval_ms: int,
        max_keys: int,
    ) -> None:
        self._scheduler = scheduler
        self._topics = topics
        self._replica_manager = replica_manager
        self._resolved = resolved
        self._max_keys = max_keys
        self._turns = CompactionTurns(scheduler, worker, self._next, interval_ms=interval_ms)

    def close(self) -> None:
        self._turns.close()

    def _next(self) -> Turn | None:
        for hosted in list(self._replica_manager.hosted.values()):
            topic = self._topic(hosted)
            compaction = hosted.compaction
            if topic is None or compaction is None or self._turns.is_left_alone(hosted.number):
                continue
            segments = [one for one in compaction.replica.segments if one.state == "SEALED"]
            choice = self._choose(topic, hosted, segments)
            if choice is not None:
                log.info("compacting %s: %s", directory(hosted.number), choice.reason)
                job = self._job(topic, hosted.number, compaction.replica, segments, choice)
                compaction.begin()
                return Turn(hosted.number, job, partial(self._worked, hosted, compaction, job))
        return None

    # What.

    def _topic(self, hosted: HostedReplica) -> ReplicatedTopic | None:
        """Of a range that may be compacted just now."""
        record, compaction = hosted.record, hosted.compaction
        topic = self._topics.get(record.topic)
        if topic is None or topic.id.bytes != record.topic_id or record.last >= len(topic.partitions):
            return None
        if hosted.stage is not Stage.HERE or compaction is None or not compaction.may_begin:
            return None
        # What ends is linked elsewhere.
        if record.becomes or compaction.replica.is_retired:
            return None
        restores = self._replica_manager.restores
        if restores.is_replacing(hosted.number) or restores.is_served(hosted.number):
            return None
        served = topic.partitions[record.first : record.last + 1]
        return topic if all(one.log is compaction.replica for one in served) else None

    def _choose(
        self, topic: ReplicatedTopic, hosted: HostedReplica, segments: Sequence[Segment]
    ) -> Choice | None:
        """By their numbers in `segments`: all that is sealed, in order. None is compacted beyond one that must not be,
        whatever partitions they are of."""
        if not topic.rules.keyed:
            return None
        assert hosted.replica is not None
        needed = needed_from(hosted)
        candidates: list[Candidate] = []
        for number, segment in enumerate(segments):
            before = segments[number - 1] if number else None
            candidates.append(self._candidate(topic, hosted.replica, segment, before, number, needed))
        return choose(candidates, policy_of(topic.rules), self._scheduler.now_ms())

    @staticmethod
    def _candidate(
        topic: ReplicatedTopic,
        replica: RangeReplica,
        segment: Segment,
        before: Segment | None,
        number: int,
        needed: int | None,
    ) -> Candidate:
        assert segment.numbering is not None
        is_ancestor = replica.is_ancestor(segment)
        is_needed = not is_ancestor and needed is not None and segment.numbering.last_index >= needed
        is_stable = all(
            not index.runs or index.end_offset <= topic.partitions[partition].last_stable_offset
            for partition, index in segment.indexes.items()
        )
        known = replica.names.get(replica.slot_of(segment), NOT_YET)
        return Candidate(
            number,
            (number - 1,) if before is not None else (),
            # Other ranges have the rest of an ancestor.
            sum(index.size_bytes for index in segment.indexes.values()) if is_ancestor else segment.file_size,
            max((index.max_timestamp for index in segment.indexes.values()), default=-1),
            is_stable and not is_needed,
            known.cleaned_ms,
            known.tombstones,
            segment.header.first,
            segment.header.last,
            before is not None
            and segment.header.parents == (before.segment_id,)
            and replica.spans_of(segment) == replica.spans_of(before),
            known.pending,
        )

    def _job(
        self,
        topic: ReplicatedTopic,
        group: int,
        replica: RangeReplica,
        segments: Sequence[Segment],
        choice: Choice,
    ) -> Job:
        becomes = Generations(replica)
        return Job(
            topic=topic.name,
            directory=directory(group),
            segments=[
                JobSegment(
                    segment_id=segment.segment_id,
                    generation=segment.generation,
                    becomes=becomes.next(segment.segment_id),
                    is_ancestor=replica.is_ancestor(segment),
                    learn=number in choice.dirty,
                    without_tombstones=number in choice.without_tombstones,
                    outcomes=dict(settled_partitions(topic.partitions, segment)),
                    recorded={
                        partition: self._resolved(topic.partitions[partition])
                        for partition in segment.indexes
                    },
                )
                for number, segment in enumerate(segments)
                if number in choice.segments
            ],
            max_keys=self._max_keys,
            join=choice.join,
        )

    # The new files.

    def _worked(
        self, hosted: HostedReplica, compaction: ReplicaCompaction, job: Job, outcome: Outcome | None
    ) -> None:
        if outcome is None or not compaction.is_working:
            # Or the replica is gone from here, or is another one by now.
            if compaction.is_working:
                compaction.give_up()
            self._turns.over(hosted.number, failed=True)
            return

        def adopted(error: Exception | None) -> None:
            if error is not None:
                log.warning("compaction of %s: %s", directory(hosted.number), error)
            else:
                _say(hosted, outcome.segments)
            self._turns.over(hosted.number, failed=error is not None)

        joined = [(one.segment_id, one.generation) for one in job.segments[:-1]] if job.join else []
        compaction.adopt(outcome.segments, adopted, joined=joined)


def needed_from(hosted: HostedReplica) -> int | None:
    """Of a range that is led here, the first entry that some follower has yet to get by an append."""
    group = hosted.range.group if hosted.range is not None else None
    if group is None or group.raft.leadership is None:
        return None
    raft = group.raft
    silent_ms = SILENT_TIMEOUTS * raft.config.election_timeout_ms
    return min(
        (
            progress.match + 1
            for node, progress in group.raft.leadership.progress.items()
            if node != raft.node_id
            and progress.stage is not Sending.SNAPSHOT
            and raft.now_ms - progress.heard_ms < silent_ms
        ),
        default=None,
    )


def _say(hosted: HostedReplica, rewritten: list[Rewritten]) -> None:
    for one in rewritten:
        log.info(
            "%s: segment %d compacted from %d to %d bytes, from %d to %d records",
            directory(hosted.number),
            one.segment_id,
            one.size_before,
            one.size_bytes,
            one.records_before,
            one.records,
        )
