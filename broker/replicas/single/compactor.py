"""Publishes the results of cleanup jobs on a single broker.

One conditional write to the topic's layout names all new files of a job. Readers switch when that write is durable,
and the old files are removed afterwards. After a crash, recovery removes whichever files the layout does not name.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from broker.metadata.topic import Topic
from broker.replicas.single import layouts
from broker.replicas.single.cleanup_log import TopicLog
from broker.replicas.single.removals import Removals
from broker.replicas.single.topics import Topics
from storage.cleanup.compaction_job import Job, Outcome, Rewritten
from storage.cleanup.sidecar_files import SidecarFiles
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.segment.format import CorruptLog, segment_name, sidecar_name
from storage.segment.layout import LayoutChanged
from storage.segment.segment_file import Segment
from txn.coordinator.outcomes import forget_segments, merge_resolved
from txn.store import MetaStore

logger = logging.getLogger("sealog")

OPEN_AGAIN_MS: Final = 1_000


class LayoutPublisher:
    """The single broker's `storage.cleanup.cleaner.Publisher`."""

    def __init__(
        self,
        topics: Topics,
        log_of: Callable[[Topic], TopicLog],
        store: MetaStore,
        removals: Removals,
        sidecar_files: SidecarFiles,
        disk: Disk,
        scheduler: Scheduler,
    ) -> None:
        self._topics = topics
        self._log_of = log_of
        self._store = store
        self._removals = removals
        self._sidecar_files = sidecar_files
        self._disk = disk
        self._scheduler = scheduler
        self._unopened: set[Topic] = set()
        """Topics whose layout names new files that could not be opened yet. Another job would overwrite those."""
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True

    def logs(self) -> Iterator[TopicLog]:
        # After a failed store write it is unknown which files the layout names, so none may be overwritten.
        topics = self._topics if self._store.failure is None else ()
        return (self._log_of(topic) for topic in topics if topic not in self._unopened)

    def begin(self, log: TopicLog) -> None:
        """Do nothing. No lock is needed: if retention deletes one of the job's segments, the layout write fails."""

    def abandon(self, log: TopicLog) -> None:
        """Do nothing. The abandoned job's files are removed by the next job or by recovery."""

    def publish(
        self, log: TopicLog, job: Job, outcome: Outcome, done: Callable[[Exception | None], None]
    ) -> None:
        now_ms = self._scheduler.now_ms()
        rewritten = outcome.segments

        def change(layout: layouts.Layout) -> layouts.Layout:
            if outcome.joined:
                generations = {one.segment_id: one.generation for one in job.segments}
                return layouts.with_joined(layout, generations, rewritten[0], now_ms)
            return layouts.with_compacted(layout, rewritten, now_ms)

        def published(error: Exception | None) -> None:
            if self._is_closed:
                return
            if error is None:
                self._switch(log, outcome)
            elif isinstance(error, LayoutChanged):
                # After any other error the layout may name the new files.
                self._discard(log, rewritten)
            done(error)

        more_ops = (
            merge_resolved(self._store, outcome.joined, rewritten[0].segment_id) if outcome.joined else []
        )
        self._topics.layout_store.change(log.topic, change, published, more_ops=more_ops)

    def _switch(self, log: TopicLog, outcome: Outcome) -> None:
        """Move readers to the new files, which the layout now names. Repeats until all could be opened."""
        self._unopened.discard(log.owner)
        if self._is_closed or not log.is_open:
            return
        segments = log.owner.segments()
        try:
            for one in outcome.segments:
                old = segments.get(one.segment_id)
                if old is not None and old.generation != one.generation:
                    joined = [segments[number] for number in outcome.joined if number in segments]
                    self._replace(log, [*joined, old], one)
        except (OSError, CorruptLog) as error:
            logger.warning(
                "%s: cannot open a rewritten segment, still reading the old: %s", log.directory, error
            )
            self._unopened.add(log.owner)
            self._scheduler.call_later(OPEN_AGAIN_MS, self._switch, log, outcome)
            return
        forget_segments(self._store, self._scheduler, outcome.joined)
        self._sidecar_files.check(log)

    def _replace(self, log: TopicLog, olds: list[Segment], one: Rewritten) -> None:
        cache = self._topics.cache
        new = Segment.open(
            self._disk, log.directory, one.segment_id, cache, generation=one.generation, readonly=True
        )
        for chain in log.owner.ranges:
            if olds[-1] in chain.segments:
                chain.replace_segments(olds, new)
        for old in olds:
            old.close()
            self._removals.remove_segment(old.path, partial(logger.info, "%s is deleted", old.path))

    def _discard(self, log: TopicLog, rewritten: list[Rewritten]) -> None:
        for one in rewritten:
            if one.is_new:
                for name_of in (sidecar_name, segment_name):
                    # No retry: the next job uses the same names, and removes what is left under them.
                    with contextlib.suppress(OSError):
                        self._disk.remove(f"{log.directory}/{name_of(one.segment_id, one.generation)}")
