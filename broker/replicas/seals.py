"""`sealog seal` where ranges have groups of their own: a range's leader rolls its tail, for all replicas.

    controller          "seal" [group, -1]             the range's leader
                <-      ["tail", segment], or ["empty"]
                        "seal" [group, segment]        rolls, unless that segment is full already
                <-      ["sealed"], when it has its footer; ["again"]: its log does not reach that segment

The segment is named, so that a question that comes twice, or to the next leader, seals nothing more. A roll is an
entry, so what is sealed is committed, and every replica seals it at the same place as soon as it has it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from broker.metadata.succession import Span
from broker.replicas.manager import Hosted, ReplicaManager
from broker.replicas.raft.asking import Answer, Asking, AskLeader, Words
from broker.replicas.single.layout_controller import Arranged
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from storage.io.clock import Scheduler, Timer
from wire.errors import ErrorCode, KafkaError

ANY: Final = -1
LOOK_MS: Final = 10
PATIENCE_MS: Final = 30_000
"""So long whoever asked is kept waiting."""


class Sealing:
    """The leader's side."""

    def __init__(self, scheduler: Scheduler, hosting: ReplicaManager, asking: Asking) -> None:
        self._scheduler = scheduler
        self._hosting = hosting
        asking.serve("seal", self._asked)

    def _asked(self, words: Words, answer: Answer) -> None:
        group, segment_id = words
        hosted = self._hosting.hosted.get(group)
        if hosted is None:
            answer(None)
        else:
            self._seal(hosted, segment_id, answer)

    def _seal(self, hosted: Hosted, segment_id: int, answer: Answer) -> None:
        if hosted.range is None or not self._hosting.leads(hosted) or not hosted.range.knows_its_end:
            answer(None)
            return
        replica = hosted.range.replica
        if replica.is_retiring:
            # What is asked of its successors is asked anew, once there are any.
            answer(["again"] if hosted.record.retired else None)
            return
        if segment_id == ANY:
            answer(["tail", replica.active.segment_id] if replica.tail_has_data else ["empty"])
            return
        if segment_id > replica.active.segment_id:
            answer(["again"])
            return
        segment = next((one for one in replica.segments if one.segment_id == segment_id), None)
        if segment is None or segment.state == "SEALED":
            answer(["sealed"])  # retention may have taken it meanwhile
            return
        if segment is replica.active:
            replica.roll()
        self._scheduler.call_later(LOOK_MS, self._seal, hosted, segment_id, answer)


class _Asked:
    def __init__(
        self, topic: ReplicatedTopic, partition: int, done: Callable[[Arranged | KafkaError], None]
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.done = done
        self.timer: Timer | None = None
        self.is_over = False
        self.end: Callable[[], None] = lambda: None
        """Ends the question that is under way."""


class Seals:
    """The controller's side. It ends with the leadership (`scheduler` does)."""

    def __init__(
        self,
        topics: RangeTopics,
        scheduler: Scheduler,
        ask: AskLeader,
        spans: Callable[[ReplicatedTopic], tuple[Span, ...]],
    ) -> None:
        self._topics = topics
        self._scheduler = scheduler
        self._ask = ask
        self._spans = spans

    def seal(
        self, topic: ReplicatedTopic, partition: int, done: Callable[[Arranged | KafkaError], None]
    ) -> None:
        """Seal the active segment of the range of this partition, and go on in a new one: `done` when it has its footer
        at the range's leader. An empty one is left as it is. Errors: UNKNOWN_TOPIC_OR_PARTITION, REQUEST_TIMED_OUT
        (the leader may seal it still)."""
        try:
            self._topics.partition(topic, partition)
        except KafkaError as refused:
            done(refused)
            return
        asked = _Asked(topic, partition, done)
        asked.timer = self._scheduler.call_later(PATIENCE_MS, self._time_out, asked)
        self._next(asked, ANY)

    def _next(self, asked: _Asked, segment_id: int) -> None:
        if self._topics.get(asked.topic.name) is not asked.topic:
            message = f"topic {asked.topic.name!r} was deleted"
            self._over(asked, KafkaError(ErrorCode.unknown_topic_or_partition, message))
            return
        group = asked.topic.group_of(asked.partition)
        asked.end = self._ask("seal", group, lambda: [group, segment_id], partial(self._told, asked, group))

    def _told(self, asked: _Asked, group: int, words: Words | None) -> None:
        if asked.is_over:
            return
        if words is None or words[0] == "again":
            self._next(asked, ANY)
        elif words[0] == "tail":
            # One that was split or merged since is sealed by that.
            self._next(asked, words[1] if asked.topic.group_of(asked.partition) == group else ANY)
        else:
            self._over(asked, Arranged(self._spans(asked.topic), words[0] == "sealed"))

    def _time_out(self, asked: _Asked) -> None:
        asked.end()
        message = f"no leader has sealed {asked.topic.name}-{asked.partition} yet"
        self._over(asked, KafkaError(ErrorCode.request_timed_out, message))

    def _over(self, asked: _Asked, result: Arranged | KafkaError) -> None:
        if asked.is_over:
            return
        asked.is_over = True
        if asked.timer is not None:
            asked.timer.cancel()
        asked.done(result)
