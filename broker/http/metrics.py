"""Builds the Prometheus exposition. Apart from the counters on the request path, all work happens during a scrape."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib import metadata as packages
from itertools import accumulate, islice
from typing import Any, Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from broker.admin.groups import lag_between
from broker.admin.offsets import list_offsets
from broker.admin.queues import queues_at
from broker.http.catalog import MAX_LAG_SERIES, MAX_TOPIC_LABELS, METRICS, OTHER, QUEUE_METRICS
from broker.http.context import HttpContext
from broker.monitoring.problems import Kind
from broker.security.visibility import Visibility
from storage.io.histogram import BOUNDS_S, Histogram
from txn.ledger import WINDOWS_MS, Resource
from wire.admin.inspection import DescribeNode, NodeStatus, QueueStatus
from wire.apis import APIS, ApiKey
from wire.client.metadata import EARLIEST
from wire.client.routing import Client, Unavailable
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

LAG_SAMPLE_S: Final = 0.1
MAX_LAG_OFFSETS: Final = 100_000
"""Committed offsets examined in one scrape."""

Labels = tuple[str, ...]
Series = float | Histogram | Mapping[Any, float | Histogram]
"""One value, or values by `Labels`."""
Families = Iterator[tuple[str, Series]]

_BUCKET_LABELS: Final = (*map(str, BOUNDS_S), "+Inf")


def version() -> str:
    """The installed sealog version, or "unknown" in a checkout that is not installed."""
    try:
        return packages.version("sealog")
    except packages.PackageNotFoundError:
        return "unknown"


class _Snapshot(Collector):
    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families


class Exporter:
    """Collects one node's metrics. It samples event-loop lag from its creation until `close`."""

    def __init__(self, context: HttpContext) -> None:
        self._context = context
        self._version = version()
        self._labelled_topics: set[str] = set()
        self._loop = asyncio.get_running_loop()
        self._loop_lag = Histogram()
        self._sample_loop_lag(self._loop.time())

    def _sample_loop_lag(self, due: float) -> None:
        now = self._loop.time()
        self._loop_lag.observe(max(now - due, 0.0))
        self._timer = self._loop.call_later(LAG_SAMPLE_S, self._sample_loop_lag, now + LAG_SAMPLE_S)

    def close(self) -> None:
        """Stop sampling."""
        self._timer.cancel()

    async def scrape(self, client: Client, visibility: Visibility) -> bytes:
        """Render all metrics in Prometheus's text format.

        Topics that the caller may not describe are counted under OTHER, and the lag of such groups is left out.

        Raises:
            KafkaError: The client's principal may not describe the cluster.
        """
        status = (await client.private_request(None, ApiKey.SEALOG_INSPECT, DescribeNode())).node
        lag = await self._consumer_lag(client, visibility) if status.controller >= 0 else {}
        queues = await _own_queues(client) if self._context.monitor.probe.has_queues() else ()
        series = [
            *_queue_families(queues),
            *self._node(status),
            *self._requests(),
            *self._topics(visibility),
            *self._tiering(visibility),
            *self._backups(status.now_ms),
            *self._transactions(status.now_ms),
        ]
        registry = CollectorRegistry()
        registry.register(_Snapshot([_family(*one) for one in (*series, ("consumer_group_lag", lag))]))
        ProcessCollector(registry=registry)
        return await asyncio.to_thread(generate_latest, registry)

    def _node(self, status: NodeStatus) -> Families:
        problems = Counter(problem.kind for problem in status.problems)
        unreachable = sum(node.away for node in status.nodes)
        elections = self._context.monitor.probe.elections
        yield "node_info", {(status.cluster_id, str(status.node_id), self._version): 1}
        yield "ready", status.ready
        yield "problems", {(kind.label, kind.value.severity): problems[kind.label] for kind in Kind}
        yield "event_loop_lag_seconds", self._loop_lag
        yield "connections", status.connections
        ledger = self._context.server.node.access.ledger
        yield "resource_held", {(one.value,): ledger.total(one) for one in Resource if one not in WINDOWS_MS}
        yield "resource_refusals_total", {(one.value,): ledger.total_refusals[one] for one in Resource}
        yield "flush_duration_seconds", self._context.flush_latency
        if status.disk_total_bytes >= 0:
            yield "disk_free_bytes", status.disk_free_bytes
            yield "disk_total_bytes", status.disk_total_bytes
        yield "controller", status.controller == status.node_id
        yield "nodes", {("reachable",): len(status.nodes) - unreachable, ("unreachable",): unreachable}
        yield "elections_won_total", {(kind,): count for kind, count in elections.items()}
        yield "ranges_led", sum(one.leader == status.node_id for one in status.ranges)
        yield "ranges_leaderless", problems[Kind.RANGE_LEADERLESS.label]
        yield "ranges_under_replicated", problems[Kind.RANGE_UNDER_REPLICATED.label]

    def _requests(self) -> Families:
        server = self._context.server
        apis = {APIS[key].name: stats for key, stats in server.request_stats.items()}
        yield "requests_total", {(api,): sum(stats.counts) for api, stats in apis.items()}
        yield "request_duration_seconds", {(api,): stats for api, stats in apis.items()}
        errors = {
            (api, ErrorCode(code).name.upper()): n
            for api, stats in apis.items()
            for code, n in stats.errors.items()
        }
        yield "request_errors_total", errors
        yield "internal_errors_total", server.faults

    def _topics(self, visibility: Visibility) -> Families:
        probe = self._context.monitor.probe
        topics = dict(probe.topics())
        # A topic keeps its label for as long as it exists. If it moved in and out of OTHER, counters would jump.
        self._labelled_topics &= topics.keys()
        room = MAX_TOPIC_LABELS - len(self._labelled_topics)
        self._labelled_topics.update(
            list(islice((name for name in topics if name not in self._labelled_topics), room))
        )
        received, records, sent, size, unstable = (Counter[Labels]() for _ in range(5))
        for name, partitions in topics.items():
            label = (name if name in self._labelled_topics and visibility.topic(name) else OTHER,)
            received[label] += sum(one.bytes_in for one in partitions)
            records[label] += sum(one.records_in for one in partitions)
            sent[label] += sum(one.bytes_out for one in partitions)
            size[label] += sum(one.size_bytes for one in partitions)
            gaps = ((one, one.high_watermark - one.last_stable_offset) for one in partitions)
            unstable[label] += sum(gap for one, gap in gaps if gap and probe.view.leads(one))
        yield "topic_received_bytes_total", received
        yield "topic_received_records_total", records
        yield "topic_sent_bytes_total", sent
        yield "topic_size_bytes", size
        yield "topic_unstable_offsets", unstable

    def _tiering(self, visibility: Visibility) -> Families:
        """Must follow `_topics`, which decides the topics that have a label."""
        stats = self._context.monitor.probe.tiering.stats()
        for family, sizes in (
            ("remote_size_bytes", stats.remote_bytes),
            ("remote_backlog_bytes", stats.backlog_bytes),
        ):
            series = Counter[Labels]()
            for name, size in sizes.items():
                series[name if name in self._labelled_topics and visibility.topic(name) else OTHER,] += size
            yield family, series
        yield "remote_uploaded_segments_total", stats.uploaded_segments
        yield "remote_uploaded_bytes_total", stats.uploaded_bytes
        yield "remote_downloaded_bytes_total", stats.downloaded_bytes
        yield "remote_cache_bytes", stats.cached_bytes
        yield "remote_errors_total", {("write",): stats.write_errors, ("read",): stats.read_errors}

    def _backups(self, now_ms: int) -> Families:
        tiering = self._context.monitor.probe.tiering
        last = tiering.catalog.backup.last
        yield "backup_age_seconds", max(0, now_ms - last.started_ms) / 1000 if last else math.inf
        yield "backup_interval_seconds", tiering.backup_interval_ms / 1000
        yield "backup_size_bytes", last.size_bytes if last else 0

    def _transactions(self, now_ms: int) -> Families:
        probe = self._context.monitor.probe
        stats = probe.transaction_stats
        starts = [one.created_ms for one in probe.open_transactions()]
        headers, operations = probe.uncollected_records()
        yield "transaction_commits_total", stats.commits
        yield "transaction_aborts_total", {(cause.value,): count for cause, count in stats.aborts.items()}
        yield "transaction_commit_duration_seconds", stats.commit_latency
        yield "transactions_open", len(starts)
        yield "transaction_oldest_open_age_seconds", max(now_ms - min(starts, default=now_ms), 0) / 1000
        yield "transaction_operation_records_total", stats.operation_records
        yield "transaction_header_writes_total", stats.header_writes
        yield "transaction_index_query_seconds", stats.index_query_latency
        yield "transaction_uncollected_records", {("header",): headers, ("operation",): operations}

    async def _consumer_lag(self, client: Client, visibility: Visibility) -> dict[Labels, float]:
        """The offsets are stored here, but the high watermarks must come from the leaders.

        A sum with an unknown part is NaN. Without that part, it would look like progress.
        """
        lag: dict[Labels, float] = {}
        committed: dict[tuple[str, str], dict[int, int]] = {}
        examined = 0
        for group, topic, offsets in self._context.monitor.probe.consumed_topics():
            if visibility.group(group) and visibility.topic(topic):
                committed[group, topic] = offsets
            examined += len(offsets) + 1
            if examined > MAX_LAG_OFFSETS:
                lag[OTHER, OTHER] = math.nan
                break
            await asyncio.sleep(0)
        bounds = await _log_bounds(client, {topic for _, topic in committed}) if committed else {}
        for (group, topic), offsets in committed.items():
            lags = [
                lag_between(offsets.get(index, start), end) for index, start, end in bounds.get(topic, ())
            ]
            labels = (group, topic) if len(lag) < MAX_LAG_SERIES else (OTHER, OTHER)
            lag[labels] = lag.get(labels, 0) + (
                math.nan if None in lags or not lags else sum(filter(None, lags))
            )
            await asyncio.sleep(0)
        return lag


async def _own_queues(client: Client) -> Sequence[QueueStatus]:
    try:
        async with asyncio.timeout(5):
            return await queues_at(client, None)
    except (Unavailable, KafkaError, TimeoutError) as error:
        log.debug("the state of queues is unknown in this scrape: %r", error)
        return ()


def _queue_families(queues: Sequence[QueueStatus]) -> Families:
    for name in QUEUE_METRICS:
        values: defaultdict[Labels, float] = defaultdict(float)
        for queue in queues:
            for one in queue.partitions:
                labels, value = (queue.name, one.topic), getattr(one, name.removesuffix("_total"))
                has_room = labels in values or len(values) < MAX_LAG_SERIES
                values[labels if has_room else (OTHER, OTHER)] += math.nan if value is None else value
        yield f"queue_{name}", values


async def _log_bounds(
    client: Client, topics: set[str]
) -> dict[str, list[tuple[int, int | None, int | None]]]:
    """The index, log start offset and high watermark of each topic's partitions, as far as they are known."""
    try:
        async with asyncio.timeout(5):
            metadata = await client.metadata(topics)
            starts, ends = await asyncio.gather(
                list_offsets(client, metadata, metadata.leaders, EARLIEST),
                list_offsets(client, metadata, metadata.leaders),
            )
    except (Unavailable, KafkaError, TimeoutError) as error:
        log.debug("consumer lag is unknown in this scrape: %r", error)
        return {}
    bounds = defaultdict(list)
    for at in metadata.leaders:
        bounds[at.topic].append((at.partition, starts.get(at), ends.get(at)))
    return bounds


def _family(name: str, series: Series) -> Metric:
    metric = METRICS[name]
    values: Mapping[Labels, float | Histogram] = series if isinstance(series, Mapping) else {(): series}
    if metric.type == "histogram":
        histograms = HistogramMetricFamily(f"sealog_{name}", metric.help, labels=metric.labels)
        for labels, value in values.items():
            assert isinstance(value, Histogram), name
            histograms.add_metric(
                labels, list(zip(_BUCKET_LABELS, accumulate(value.counts), strict=True)), value.sum_s
            )
        return histograms
    numbers = (CounterMetricFamily if metric.type == "counter" else GaugeMetricFamily)(
        f"sealog_{name}", metric.help, labels=metric.labels
    )
    for labels, value in values.items():
        assert not isinstance(value, Histogram), name
        numbers.add_metric(labels, float(value))
    return numbers
