"""Builds the background cleanup of a single broker: retention, compaction and the sidecar files."""

from __future__ import annotations

from functools import partial

from broker.replicas.single.cleanup_log import TopicLog
from broker.replicas.single.compactor import LayoutPublisher
from broker.replicas.single.removals import Removals
from broker.replicas.single.retention import Retention
from broker.replicas.single.topic_changes import TopicChanges
from broker.replicas.single.topics import Topics
from storage.cleanup.cleaner import Cleaner
from storage.cleanup.compaction_job import Worker
from storage.cleanup.log_start_files import LogStartFiles
from storage.cleanup.planner import JobLimits
from storage.cleanup.sidecar_files import SidecarFiles
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from txn.coordinator.resolution import Resolution
from txn.store import MetaStore


class TopicCleanup:
    """Starts on construction and runs until `close`."""

    def __init__(
        self,
        topics: Topics,
        changes: TopicChanges,
        store: MetaStore,
        resolution: Resolution,
        disk: Disk,
        scheduler: Scheduler,
        worker: Worker,
    ) -> None:
        config = topics.config
        log_of = partial(TopicLog, topics=topics, resolution=resolution)
        self.removals = Removals(disk, scheduler)
        self.sidecar_files = SidecarFiles(disk, scheduler)
        self._log_start_files = LogStartFiles(disk, scheduler)
        topics.remove_later = self.removals.remove_folder
        topics.on_segment_sealed = lambda topic, _: self.sidecar_files.check(log_of(topic))
        changes.on_log_start_moved = lambda topic: self._log_start_files.check(log_of(topic))
        for topic in topics:
            self.sidecar_files.check(log_of(topic))
            self._log_start_files.check(log_of(topic))
        self._publisher = LayoutPublisher(
            topics, log_of, store, self.removals, self.sidecar_files, disk, scheduler
        )
        self.cleaner = Cleaner(
            scheduler,
            worker,
            self._publisher,
            interval_ms=config.compaction_interval_ms,
            limits=JobLimits(config.limits.compaction_keys, config.disk_reserve_bytes),
        )
        self.retention = Retention(
            topics,
            log_of,
            changes,
            store,
            self.removals,
            scheduler,
            interval_ms=config.retention_check_interval_ms,
        )
        topics.disk_guard.while_full = self.retention.sweeps.flush_now

    def close(self) -> None:
        self.cleaner.close()
        self._publisher.close()
        self.retention.close()
        self.sidecar_files.close()
        self._log_start_files.close()
        self.removals.close()
