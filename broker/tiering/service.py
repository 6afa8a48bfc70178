"""Builds a node's tiered storage from its parts, and reports on it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple, TypeVar
from uuid import UUID

from broker.config.broker_config import BrokerConfig
from broker.monitoring.problems import Finding, Kind
from broker.tiering import planning
from broker.tiering.catalog import Catalog
from broker.tiering.interfaces import Engine, Workers
from broker.tiering.reads import RemoteReads
from broker.tiering.uploader import Uploader
from storage.io.clock import Scheduler
from storage.tiered.jobs import Bucket, Failure

T = TypeVar("T")


class TieringStats(NamedTuple):
    """Tiered storage on one node. The mappings are by topic, and cover the partitions that the node leads."""

    remote_bytes: Mapping[str, int]
    backlog_bytes: Mapping[str, int]
    uploaded_segments: int
    uploaded_bytes: int
    downloaded_bytes: int
    cached_bytes: int
    write_errors: int
    read_errors: int


class _NoStore:
    """The `Workers` of a node without an object store. Other nodes may have one, and so tiered topics may exist."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler

    def read(self, job: Callable[[Bucket], T], done: Callable[[T | Failure], None]) -> None:
        self._scheduler.call_soon(done, Failure("remote_storage.url is not set on this node"))

    write = read


class Tiering:
    """Runs from its construction until `close`. The owner connects `catalog` to the metadata store."""

    def __init__(
        self,
        engine: Engine,
        workers: Workers | None,
        scheduler: Scheduler,
        config: BrokerConfig,
        new_uuid: Callable[[], UUID],
    ) -> None:
        self.workers = workers = workers or _NoStore(scheduler)
        self.backup_interval_ms = config.backup.interval_ms
        self._engine = engine
        self._node = f"node {config.node_id}"
        self.catalog = Catalog(engine.topic)
        self.reads = RemoteReads(self.catalog, workers, scheduler, config.remote_storage)
        self.uploader = Uploader(self.catalog, engine, workers, scheduler, config, new_uuid)

    def close(self) -> None:
        self.uploader.close()

    def findings(self) -> Iterator[Finding]:
        for kind, action, failures in (
            (Kind.REMOTE_WRITE_FAILED, "update", self.uploader.failures),
            (Kind.REMOTE_READ_FAILED, "read", self.reads.failures),
        ):
            for topic, reason in failures.items():
                message = f"{self._node} cannot {action} the remote log of {topic}: {reason}"
                yield Finding(kind, f"{topic} on {self._node}", message)
        if self.backup_interval_ms and (failure := self.catalog.backup.failure):
            yield Finding(Kind.BACKUP_FAILED, "backup", f"the last backup failed: {failure}")

    def stats(self) -> TieringStats:
        remote_bytes: dict[str, int] = {}
        backlog_bytes: dict[str, int] = {}
        for name, topic_id in self.catalog.enabled.items():
            topic, record = self._engine.topic(topic_id), self.catalog.records.get(topic_id)
            if topic is not None and record is not None:
                logs = list(self._engine.led_logs(topic))
                remote_bytes[name] = sum(
                    record.size_bytes(number) for log in logs for number in log.partition_numbers()
                )
                waiting = logs if topic.rules.uploads else ()
                backlog_bytes[name] = sum(planning.backlog_bytes(log, record) for log in waiting)
        return TieringStats(
            remote_bytes=remote_bytes,
            backlog_bytes=backlog_bytes,
            uploaded_segments=self.uploader.uploaded_segments,
            uploaded_bytes=self.uploader.uploaded_bytes,
            downloaded_bytes=self.reads.downloaded_bytes,
            cached_bytes=self.reads.cached_bytes,
            write_errors=self.uploader.errors,
            read_errors=self.reads.errors,
        )
