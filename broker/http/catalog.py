"""Every metric's name, type, labels and meaning. docs/reference/metrics.md is generated from this table."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

MAX_TOPIC_LABELS: Final = 1_000
MAX_LAG_SERIES: Final = 2_000
OTHER: Final = "(other)"
"""The label value that sums everything beyond a limit. No topic can have this name."""
QUEUE_METRICS: Final = {
    "backlog": "Offsets that a share group has not finished. NaN while a leader does not answer.",
    "in_flight": "Records that a member has locked, or that an undecided transaction has acknowledged.",
    "archiving": "Records that wait for their dead letters to be written.",
    "redeliveries_total": "Deliveries of records after their first.",
    "dead_letters_total": "Records that went to the dead-letter topic.",
    "discarded_total": "Records that were rejected or reached the delivery limit without a dead-letter topic.",
}
"""Each is a field of `QueuePartition`, and is reported by the group's coordinator."""


class Metric(NamedTuple):
    """A metric family. `name` has no `sealog_` prefix."""

    name: str
    type: Literal["counter", "gauge", "histogram"]
    labels: tuple[str, ...]
    help: str


SECTIONS: Final[dict[str, tuple[Metric, ...]]] = {
    "Health": (
        Metric(
            "node_info",
            "gauge",
            ("cluster_id", "node_id", "version"),
            "Always 1. The labels identify the node.",
        ),
        Metric("ready", "gauge", (), "1 if `/health/ready` answers 200, otherwise 0."),
        Metric(
            "problems", "gauge", ("kind", "severity"), "Problems that this node sees, by runbook section."
        ),
        Metric(
            "event_loop_lag_seconds", "histogram", (), "How late a timer fires, sampled ten times a second."
        ),
        Metric("connections", "gauge", (), "Open Kafka client connections."),
        Metric(
            "resource_held", "gauge", ("resource",), "What all principals together hold of a shared limit."
        ),
        Metric(
            "resource_refusals_total",
            "counter",
            ("resource",),
            "Refusals at a share or a limit. `sealog tenant list` names the principals.",
        ),
    ),
    "Requests": (
        Metric(
            "requests_total",
            "counter",
            ("api",),
            "Kafka requests answered. A forwarded one counts on both nodes.",
        ),
        Metric(
            "request_errors_total",
            "counter",
            ("api", "error"),
            "Error codes in responses. A response counts once for each topic, partition or group that failed.",
        ),
        Metric(
            "request_duration_seconds",
            "histogram",
            ("api",),
            "Time from dispatch to response. It includes deliberate waits, such as those of Fetch and JoinGroup.",
        ),
        Metric("internal_errors_total", "counter", (), "Requests that ended in an exception. Each is a bug."),
    ),
    "Topics and storage": (
        Metric(
            "topic_received_bytes_total",
            "counter",
            ("topic",),
            "Bytes of record batches accepted from producers.",
        ),
        Metric("topic_received_records_total", "counter", ("topic",), "Records accepted from producers."),
        Metric("topic_sent_bytes_total", "counter", ("topic",), "Bytes of record batches sent to consumers."),
        Metric("topic_size_bytes", "gauge", ("topic",), "Size of the topic's replicas on this node."),
        Metric(
            "flush_duration_seconds",
            "histogram",
            (),
            "Time to flush one file to the device, queueing included.",
        ),
        Metric("disk_free_bytes", "gauge", (), "Space available in the data directory's file system."),
        Metric("disk_total_bytes", "gauge", (), "Size of the data directory's file system."),
    ),
    "Replication": (
        Metric(
            "controller", "gauge", (), "1 on the controller, otherwise 0. The sum over a cluster should be 1."
        ),
        Metric("nodes", "gauge", ("state",), "Members that this node sees as `reachable` or `unreachable`."),
        Metric(
            "elections_won_total",
            "counter",
            ("raft_group",),
            "Times this node became the leader of a `range` or of the `metadata`, transfers included.",
        ),
        Metric("ranges_led", "gauge", (), "Raft groups that this node leads."),
        Metric(
            "ranges_leaderless",
            "gauge",
            (),
            "Raft groups without a leader. Every node reports them; use `max`.",
        ),
        Metric(
            "ranges_under_replicated", "gauge", (), "Raft groups led by this node with a replica out of sync."
        ),
    ),
    "Backups": (
        Metric(
            "backup_age_seconds",
            "gauge",
            (),
            "The time since the newest complete backup began; +Inf without one.",
        ),
        Metric(
            "backup_interval_seconds", "gauge", (), "The setting `backup.interval_ms`; 0 without a schedule."
        ),
        Metric(
            "backup_size_bytes",
            "gauge",
            (),
            "The size of the segments that the newest complete backup needs.",
        ),
    ),
    "Tiered storage": (
        Metric(
            "remote_size_bytes",
            "gauge",
            ("topic",),
            "Live data in the object store, for the partitions that this node leads.",
        ),
        Metric(
            "remote_backlog_bytes",
            "gauge",
            ("topic",),
            "Sealed data that waits for its upload, for the partitions that this node leads.",
        ),
        Metric("remote_uploaded_segments_total", "counter", (), "Segments uploaded and verified."),
        Metric(
            "remote_uploaded_bytes_total", "counter", (), "Bytes of record batches uploaded and verified."
        ),
        Metric(
            "remote_downloaded_bytes_total",
            "counter",
            (),
            "Bytes of record batches read from the store for consumers.",
        ),
        Metric("remote_cache_bytes", "gauge", (), "Memory that cached remote data takes."),
        Metric(
            "remote_errors_total",
            "counter",
            ("operation",),
            "Failed jobs: `write` (uploads, manifests, deletions) or `read`. All are retried.",
        ),
    ),
    "Consumers": (
        Metric(
            "consumer_group_lag",
            "gauge",
            ("group", "topic"),
            "High watermark minus committed offset, summed over partitions. A partition without a committed offset "
            "counts from its log start. NaN while a leader does not answer. Reported by the group's coordinator.",
        ),
        Metric(
            "topic_unstable_offsets",
            "gauge",
            ("topic",),
            "High watermark minus last stable offset, summed over the partitions that this node leads.",
        ),
    ),
    "Queues": tuple(
        Metric(f"queue_{name}", "counter" if name.endswith("_total") else "gauge", ("group", "topic"), text)
        for name, text in QUEUE_METRICS.items()
    ),
    "Transactions": (
        Metric("transaction_commits_total", "counter", (), "Committed transactions."),
        Metric(
            "transaction_aborts_total",
            "counter",
            ("cause",),
            "Aborted transactions, by cause: `client`, `timeout`, `fenced` (a new producer took the id), `admin`, "
            "`multi_producer` (its attempt did not commit it), `write_failed`, or `recovery` (restart or failover).",
        ),
        Metric(
            "transaction_commit_duration_seconds",
            "histogram",
            (),
            "Time from the start of a commit to durability.",
        ),
        Metric("transactions_open", "gauge", (), "Undecided transactions that this node coordinates."),
        Metric("transaction_oldest_open_age_seconds", "gauge", (), "Age of the oldest of them, or 0."),
        Metric(
            "transaction_operation_records_total",
            "counter",
            (),
            "Operation records written (PIP-473): one for each offset that is committed in a transaction.",
        ),
        Metric(
            "transaction_header_writes_total",
            "counter",
            (),
            "Changes of header records that prepare or abort a transaction (PIP-473).",
        ),
        Metric(
            "transaction_index_query_seconds",
            "histogram",
            (),
            "Time of a query on the deadline index (PIP-473).",
        ),
        Metric(
            "transaction_uncollected_records",
            "gauge",
            ("record",),
            "`header` and `operation` records that are stored and not yet collected (PIP-473).",
        ),
    ),
}

METRICS: Final = {metric.name: metric for section in SECTIONS.values() for metric in section}
