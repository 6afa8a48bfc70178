"""A single broker without its sockets: builds, starts and stops the parts that serve requests.

The disk, scheduler, boot id and randomness are passed in, so that the simulator can run a whole node.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from uuid import UUID

from broker.api.context import AdminContext, DataContext
from broker.api.table import HANDLERS, PERMISSIONS
from broker.app.probes import SingleBrokerProbe
from broker.config.broker_config import BrokerConfig
from broker.controller.services import StoreServices
from broker.metadata import data_directory
from broker.metadata.cluster_view import ClusterView
from broker.metadata.layout_policy import Decision, Policy
from broker.metadata.topic import Topic
from broker.monitoring.monitor import Monitor
from broker.net.call import Call
from broker.net.fetch_session_cache import FetchSessionCache
from broker.net.read_ahead import Budget
from broker.replicas.single.cleanup import TopicCleanup
from broker.replicas.single.durable_ends import DurableEnds
from broker.replicas.single.durable_note import DurableWatermarkFile
from broker.replicas.single.layout_controller import LayoutController
from broker.replicas.single.layout_load import LayoutBalancer
from broker.replicas.single.tiering import SingleBrokerEngine
from broker.replicas.single.topic_changes import TopicChanges
from broker.replicas.single.topics import Topics
from broker.replicas.single.view import FixedPlacement, SingleBrokerView
from broker.security.access import AccessControl
from broker.tiering.interfaces import Workers
from broker.tiering.service import Tiering
from storage.cleanup.compaction_job import Worker
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.recovery.range_recovery import RecoveryReport
from txn import keys
from txn.coordinator.coordinator import Coordinator, TxnConfig
from txn.coordinator.outcomes import forget_left_over
from txn.coordinator.recovery import Recovered, TransactionRecovery
from txn.coordinator.resolution import Resolution
from txn.core.commit_protocol import CommitProtocol, LocalRanges
from txn.core.offsets import GroupOffsets
from txn.participant.partition import Partition
from txn.store import CorruptStore, MetaStore, Options, Put, StoreFailed
from txn.transaction import AbortCause
from wire.errors import KafkaError

log = logging.getLogger("sealog")

METADATA_DIRECTORY = "metadata"
METADATA_LINGER_MS = 500
"""Records that no request waits for, such as COMMITTED (T1), share the next commit's flush. A flush of their own
could be in progress when that commit arrives, and delay it.
"""


@dataclass(slots=True)
class StartReport:
    """The results of recovery, for the log and for tests."""

    term: int
    nothing_lost: bool
    transactions: Recovered
    ranges: list[RecoveryReport] = field(default_factory=list)


class Node(StoreServices):
    """A single broker's state and services. Call `start` first, and `stop` for a clean shutdown."""

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        config: BrokerConfig,
        *,
        boot_id: str,
        new_uuid: Callable[[], UUID],
        advertised: tuple[str, int],
        compaction_worker: Worker,
        remote_workers: Workers | None = None,
    ) -> None:
        super().__init__(scheduler, config, new_uuid)
        self.advertised = advertised
        self.other_listeners: dict[str, tuple[str, int]] = {}
        """The advertised addresses of the additional listeners, by name."""
        self.access = AccessControl(config.security, scheduler)
        self.read_ahead_budget = Budget(config.limits.read_ahead_bytes)
        self.read_barrier = None
        self.fetch_sessions = FetchSessionCache(scheduler, config, new_uuid)
        self._disk = disk
        self._boot_id = boot_id
        self._compaction_worker = compaction_worker
        self._remote_workers = remote_workers
        self.topics: Topics
        self.changes: TopicChanges
        self.layouts: LayoutController
        self.balancer: LayoutBalancer
        self.cleanup: TopicCleanup
        self.tiering: Tiering
        self.durable_ends: DurableEnds
        self.cluster_id = ""
        self.term = 0
        self.cluster: ClusterView = SingleBrokerView(self)
        self.partition_placement = FixedPlacement(config.node_id)
        self.monitor = Monitor(SingleBrokerProbe(self), scheduler, lambda: self.config)
        self.handlers: Mapping[int, Callable[[Any, Call, Any], None]] = HANDLERS
        self.permissions = PERMISSIONS

    # -- start

    def start(self, ready: Callable[[Exception | None], None]) -> StartReport:
        """Open the data directory and recover. Calls `ready` when the results are durable and requests may be
        served.

        Raises:
            ForeignDataDirectory, CorruptLog, MetaStoreError, LostCommit: The data directory cannot be used.
        """
        data_directory.claim(self._disk)
        self._durable_note = DurableWatermarkFile(self._disk)
        self.store, report = MetaStore.open(
            self._disk,
            METADATA_DIRECTORY,
            keys.SCHEMA,
            self.scheduler,
            Options(
                flush_linger_ms=max(METADATA_LINGER_MS, self.config.flush_linger_ms),
                snapshot_log_bytes=self.config.snapshot_log_bytes,
            ),
            durable_lsn=self._durable_note.lsn,
        )
        if report.torn is not None:
            log.warning("metadata: %s", report.torn)
        if report.created and self._disk.list("topics"):
            raise CorruptStore(
                METADATA_DIRECTORY, 0, "all of its files are missing, but the data directory has topics"
            )
        self._restore_settings()
        self.access.watch(self.store)
        self.access.caught_up()
        record = self.store.get(keys.NODE)
        before: dict[str, Any] = record.value if record else {}
        term = before.get("starts", 0) + 1
        self.term = term
        nothing_lost = before.get("clean", False) or before.get("boot_id") == self._boot_id
        fence_term = before.get("fence_term", 1) if nothing_lost else term
        self.cluster_id = before.get("cluster_id") or self._new_uuid().hex[:22]
        self._node_record = {
            "starts": term,
            "boot_id": self._boot_id,
            "fence_term": fence_term,
            "cluster_id": self.cluster_id,
            "clean": False,
        }
        self.topics = Topics(
            self._disk,
            self.store,
            self.scheduler,
            self.config,
            self._new_uuid,
            term=term,
            on_failure=self._log_failed,
        )
        self.changes = TopicChanges(self._disk, self.store, self.scheduler, self.topics)
        self.layouts = LayoutController(
            self.topics, self.topics.layout_store, max_ranges=self.config.limits.ranges_per_topic
        )
        ranges = self.topics.open_all()
        for cut in ranges:
            for tail in cut.cuts:
                log.warning(
                    "%s: a torn tail of %d bytes was cut at %d", tail.path, tail.dropped, tail.position
                )
        self.offsets = GroupOffsets(self.store)
        settlement = Resolution(self.store, self.scheduler)
        self._settlement = settlement
        recovered = TransactionRecovery(
            self.store,
            {topic.name: topic.partitions for topic in self.topics},
            self.topics.segment_topics(),
            self.offsets,
            settlement,
            now_ms=self.scheduler.now_ms(),
            nothing_lost=nothing_lost,
        ).run()
        stats = self.monitor.probe.transaction_stats
        stats.aborts[AbortCause.RECOVERY] += recovered.aborted + recovered.unknown
        self.coordinator = Coordinator(
            self.store,
            self.scheduler,
            self.offsets,
            CommitProtocol(self.store, self.scheduler, self.offsets, settlement, LocalRanges(), stats),
            TxnConfig(
                max_timeout_ms=self.config.transaction_max_timeout_ms,
                durable_threshold_ms=self.config.durable_transaction_threshold_ms,
                two_phase_commit=self.config.transaction_two_phase_commit,
                max_open_transactions=self.config.limits.open_transactions,
                max_open_transactions_per_principal=self.config.limits.open_transactions_per_principal,
                max_producer_ids_per_principal=self.config.limits.producer_ids_per_principal,
                max_transactional_ids=self.config.limits.transactional_ids,
            ),
            term=term,
            fence_term=fence_term,
        )
        self.coordinator.restore(recovered.ids, recovered.groups)
        forget_left_over(self.store, self.scheduler, self.topics.segment_topics().keys())
        self._configure_id_expiry()
        self.store.when_failed(lambda error: log.error("the metadata store has failed: %s", error))
        self.topics.forget_partition = self._forget_partition
        self.coordinator.ends.forget_producer = self._forget_producer
        self.groups = self._open_groups(self.access.authorizer)
        self.arm_group_timer()
        self.offset_expiry = self._open_offset_expiry()
        self.balancer = LayoutBalancer(
            self.topics,
            self.layouts,
            self.scheduler,
            Policy(),
            interval_ms=self.config.layout_check_interval_ms,
            automatic=self.config.layout_automatic,
            on_decision=self._log_decision,
        )
        self.cleanup = TopicCleanup(
            self.topics,
            self.changes,
            self.store,
            settlement,
            self._disk,
            self.scheduler,
            self._compaction_worker,
        )
        engine = SingleBrokerEngine(self.topics, self.changes, self.store, settlement, self.cluster_id)
        self.tiering = Tiering(engine, self._remote_workers, self.scheduler, self.config, self._new_uuid)
        engine.feed(self.tiering.catalog)
        self.durable_ends = DurableEnds(self.topics, self.store, self.scheduler, self._durable_note)
        lsn = self.store.apply([Put(keys.NODE, self._node_record)]).lsn
        self.store.when_durable(lsn, ready)
        return StartReport(term, nothing_lost, recovered, ranges)

    @staticmethod
    def _log_failed(error: KafkaError) -> None:
        log.error("%s; it takes no more writes until a restart", error.message)

    @staticmethod
    def _log_decision(topic: Topic, decision: Decision) -> None:
        log.warning(
            "%s: %s of %d-%d: %s", topic.name, decision.action, decision.first, decision.last, decision.reason
        )

    def _forget_producer(self, producer_id: int) -> None:
        for topic in self.topics:
            for partition in topic.partitions:
                partition.producers.forget(producer_id)

    def _forget_partition(self, partition: Partition) -> None:
        self.coordinator.forget_partition(partition)
        self._settlement.forget_partition(partition)

    # -- stop

    def stop(self, done: Callable[[Exception | None], None]) -> None:
        """Stop cleanly: flush everything, so that open transactions continue after the next start (D2).

        Calls `done` when the last file is closed, with an error if the metadata store has failed.
        """
        if self._group_timer is not None:
            self._group_timer.cancel()
        self.coordinator.close()
        self.offset_expiry.close()
        self._settlement.close()
        self.balancer.close()
        self.tiering.close()
        self.cleanup.close()
        self.topics.disk_guard.close()
        self.durable_ends.close()
        self.layouts.stop()
        clean = self.topics.close()
        try:
            self._settlement.run()
            self.durable_ends.note()
            self.store.apply([Put(keys.NODE, {**self._node_record, "clean": clean})])
        except StoreFailed as failure:
            log.error("not a clean stop: the metadata store has failed: %s", failure)

        def closed(error: Exception | None) -> None:
            self._durable_note.close(self.store.durable_lsn)
            done(error)

        self.store.close(closed)


if TYPE_CHECKING:
    # The handler table is untyped, so mypy checks here that a node has what the handlers declare.
    _CONTEXTS: tuple[type[DataContext], type[AdminContext]] = Node, Node
