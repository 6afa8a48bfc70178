"""Applies the retention policy (`storage.cleanup.retention`) on a single broker.

Log start offsets move first, durably. One write then takes the expired segments out of the layout, and after that
their outcome records and files are removed. After a crash between any two steps the next sweep continues.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial

from broker.metadata.topic import Topic
from broker.replicas.single import layouts
from broker.replicas.single.cleanup_log import TopicLog
from broker.replicas.single.removals import Removals
from broker.replicas.single.topic_changes import TopicChanges
from broker.replicas.single.topics import Topics
from storage.cleanup.retention import (
    RetentionSweeps,
    has_live_records,
    new_log_starts,
    roll_expired_segments,
    roll_old_segments,
)
from storage.io.clock import Scheduler
from storage.log.range_log import RangeLog
from txn.coordinator.outcomes import forget_segments
from txn.store import MetaStore
from wire.errors import KafkaError

logger = logging.getLogger("sealog")


class Retention:
    """Sweeps all topics every `interval_ms`, in the background."""

    def __init__(
        self,
        topics: Topics,
        log_of: Callable[[Topic], TopicLog],
        changes: TopicChanges,
        store: MetaStore,
        removals: Removals,
        scheduler: Scheduler,
        *,
        interval_ms: int,
    ) -> None:
        self._topics = topics
        self._log_of = log_of
        self._changes = changes
        self._store = store
        self._removals = removals
        self._scheduler = scheduler
        self._busy: set[Topic] = set()
        self._is_closed = False
        self.sweeps = RetentionSweeps(scheduler, interval_ms, self._sweep_all)

    def close(self) -> None:
        self._is_closed = True
        self.sweeps.close()

    def _sweep_all(self) -> None:
        for topic in list(self._topics):
            self.sweep(topic)

    def sweep(self, topic: Topic) -> None:
        """Move the topic's log start offsets, then roll and delete the segments that have expired."""
        if topic in self._busy or self._is_closed:
            return
        log = self._log_of(topic)
        self._busy.add(topic)
        starts = new_log_starts(log, self._scheduler.now_ms())
        if starts:
            self._changes.move_log_starts(topic, starts, partial(self._moved, log))
        else:
            self._moved(log, None)

    def _moved(self, log: TopicLog, error: KafkaError | None) -> None:
        expired: list[int] = []
        if error is None and log.is_open and not self._is_closed:
            if not roll_old_segments(log, self._scheduler.now_ms()):
                roll_expired_segments(log)
            expired = _deletable(log)
        if expired:
            self._topics.layout_store.change(
                log.topic,
                lambda layout: layouts.without(layout, set(expired)),
                partial(self._unlisted, log, expired),
            )
        else:
            self._busy.discard(log.owner)

    def _unlisted(self, log: TopicLog, segment_ids: list[int], error: Exception | None) -> None:
        self._busy.discard(log.owner)
        if error is not None or self._is_closed or not log.is_open:
            return  # The next sweep, or the next start, tries again.
        forget_segments(self._store, self._scheduler, segment_ids)
        segments = log.owner.segments()
        for segment in (segments[segment_id] for segment_id in segment_ids if segment_id in segments):
            for chain in log.owner.logs:
                if segment in chain.segments:
                    chain.drop_segment(segment)
            segment.close()
            self._removals.remove_segment(segment.path, partial(logger.info, "%s is deleted", segment.path))


def _deletable(log: TopicLog) -> list[int]:
    """Return the ids of the segments without live records whose ancestors are all deleted with them."""
    kept = {segment_id for chain in log.owner.ranges for segment_id in _needed_for_producers(chain)}
    found = []
    for segment in log.segments():
        if (
            segment.segment_id in kept
            or not kept.isdisjoint(segment.header.parents)
            or has_live_records(log, segment)
            or not log.is_settled(segment)
        ):
            kept.add(segment.segment_id)
        else:
            found.append(segment.segment_id)
    return found


def _needed_for_producers(chain: RangeLog) -> Iterable[int]:
    """Recovery reads the idempotent producers' state from the footers of the active segment's parents."""
    chain.expire_producers()
    if any(len(chain.partition(number).producers) for number in range(chain.first, chain.last + 1)):
        return chain.active.header.parents
    return ()
