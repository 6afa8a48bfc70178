"""The deliberate differences between sealog's responses and Apache Kafka's.

The comparison fails on a difference that is not listed here, and on an entry that no case triggers. The reasons are
published in docs/reference/compatibility.md, "Response fields"; run `python -m tools.docgen` after a change.
"""

import re
from dataclasses import dataclass
from typing import Any

from tests.system.compare.compared import MISSING, Found


class _Any:
    def __repr__(self) -> str:
        return "ANY"

    def __eq__(self, other: object) -> bool:
        return True

    def __hash__(self) -> int:
        return 0


ANY = _Any()


@dataclass(frozen=True, kw_only=True)
class Difference:
    """One response field that differs.

    Attributes:
        field: A suffix of the field's path, without array indexes.
        case: A regular expression for the names of the cases in which the difference is allowed.
    """

    reason: str
    api: str
    field: str
    kafka: Any
    sealog: Any
    case: str = ".*"

    def covers(self, found: Found) -> bool:
        path = re.sub(r"\[[^]]*\]", "", found.path)
        return (
            found.api == self.api
            and (path == self.field or path.endswith(f".{self.field}"))
            and re.fullmatch(self.case, found.case) is not None
            and bool(self.kafka == found.kafka)
            and bool(self.sealog == found.sealog)
        )


_PRODUCE = (
    Difference(
        reason="For a retried batch, Kafka returns the batch's largest timestamp. sealog repeats its first "
        "response, which has no append time under CreateTime.",
        api="produce",
        field="log_append_time",
        kafka="<moment>",
        sealog=None,
    ),
    Difference(
        reason="Records that cannot be decompressed or parsed are a client error.",
        api="produce",
        field="error_code",
        kafka="unknown_server_error",
        sealog="invalid_record",
        case="records_.*",
    ),
    *(
        Difference(
            reason="Kafka stores uncompressed records with wrong offset deltas or a length below -1. Consumers "
            "then see wrong offsets or fail.",
            api="produce",
            field=field,
            kafka=kafka,
            sealog=sealog,
            case="records_(same_offset|key_length_minus_2)-.*",
        )
        for field, kafka, sealog in (("error_code", "none", "invalid_record"), ("base_offset", 0, -1))
    ),
    Difference(
        reason="A batch with a producer id but no epoch is malformed, not stale.",
        api="produce",
        field="error_code",
        kafka="invalid_producer_epoch",
        sealog="invalid_record",
        case="produce_idempotent.*",
    ),
    Difference(
        reason="A truncated batch, or a batch without records, is reported as corrupt.",
        api="produce",
        field="error_code",
        kafka="invalid_record",
        sealog="corrupt_message",
        case="produce_broken_batches.*",
    ),
    Difference(
        reason="An unknown compression codec is a client error.",
        api="produce",
        field="error_code",
        kafka="unknown_server_error",
        sealog="unsupported_compression_type",
        case="produce_broken_batches.*",
    ),
    Difference(
        reason="A transactional batch without a producer id is malformed, whatever the client's permissions.",
        api="produce",
        field="error_code",
        kafka="transactional_id_authorization_failed",
        sealog="invalid_record",
        case="produce_broken_batches.*",
    ),
    Difference(
        reason="A malformed batch is rejected before the log is looked up.",
        api="produce",
        field="log_start_offset",
        kafka=0,
        sealog=-1,
        case="produce_(broken_batches|idempotent).*",
    ),
    *(
        Difference(
            reason="Kafka silently drops trailing bytes after a batch. sealog rejects the batch.",
            api="produce",
            field=field,
            kafka=kafka,
            sealog=sealog,
            case="produce_with_dirt_behind.*",
        )
        for field, kafka, sealog in (
            ("error_code", "none", "invalid_record"),
            ("base_offset", 0, -1),
            ("log_start_offset", 0, -1),
        )
    ),
)

_TRANSACTIONS = (
    *(
        Difference(
            reason="Offsets are rejected if their consumer group was not added to the transaction. In Kafka, no "
            "marker would ever commit or abort them.",
            api="txn_offset_commit",
            field="partitions.error_code",
            kafka="none",
            sealog=sealog,
            case="offsets_in_the_wrong_state.*",
        )
        for sealog in ("invalid_txn_state", "transaction_abortable")
    ),
    Difference(
        reason="Under transactions v2, the first commit of an empty transaction gets a retriable error. The "
        "Java client can send EndTxn before its records, and treats INVALID_TXN_STATE as fatal.",
        api="end_txn",
        field="error_code",
        kafka="invalid_txn_state",
        sealog="coordinator_load_in_progress",
        case="end_of_nothing.*",
    ),
    Difference(
        reason="A commit after a broker-initiated abort fences the producer (KAFKA-20785).",
        api="end_txn",
        field="error_code",
        kafka="invalid_txn_state",
        sealog="producer_fenced",
        case="ends_and_repeats.*",
    ),
)

_LIST_OFFSETS = tuple(
    Difference(
        reason="The lookup of the largest timestamp ignores deleted records. Kafka can return a deleted one.",
        api="list_offsets",
        field=field,
        kafka=ANY,
        sealog=-1,
        case="deleted_records.*",
    )
    for field in ("timestamp", "offset", "leader_epoch")
)

_API_VERSIONS = (
    Difference(
        reason="Kafka APIs that sealog does not implement.",
        api="api_versions",
        field="api_keys",
        kafka=ANY,
        sealog=MISSING,
    ),
    Difference(
        reason="sealog's own APIs.",
        api="api_versions",
        field="api_keys",
        kafka=MISSING,
        sealog=ANY,
    ),
    Difference(
        reason="Kafka has not released InitProducerId v6 (two-phase commit).",
        api="api_versions",
        field="api_keys.max_version",
        kafka=5,
        sealog=6,
    ),
    *(
        Difference(
            reason="The newest versions of ApiVersions, DeleteGroups, DescribeLogDirs and TxnOffsetCommit are not "
            "served. Clients use the version before.",
            api="api_versions",
            field="api_keys.max_version",
            kafka=version,
            sealog=version - 1,
        )
        for version in (3, 5, 6)
    ),
    *(
        Difference(
            reason="Features that sealog does not have: Streams groups and KRaft.",
            api="api_versions",
            field=field,
            kafka=ANY,
            sealog=MISSING,
        )
        for field in ("supported_features", "finalized_features")
    ),
)

_METADATA = (
    *(
        Difference(
            reason="A topic with neither a name nor an id is reported as unknown, not as a server error.",
            api="metadata",
            field=field,
            kafka=ANY,
            sealog=ANY,
            case="metadata_by_no_id.*",
        )
        for field in ("brokers", "cluster_id", "controller_id", "error_code", "topics")
    ),
    Difference(
        reason="An empty topic name is a client error.",
        api="describe_topic_partitions",
        field="topics.error_code",
        kafka="unknown_server_error",
        sealog="invalid_topic_exception",
    ),
)

_TOPICS = (
    Difference(
        reason="A topic that is only validated gets no id.",
        api="create_topics",
        field="topics.topic_id",
        kafka=ANY,
        sealog=None,
        case="created_topics_in_appearance.*",
    ),
)

_SETTINGS = tuple(
    Difference(
        reason=reason, api="create_topics", field=f"topics.configs.{field}", kafka=kafka, sealog=sealog
    )
    for field, kafka, sealog, reason in (
        ("value", "60000", "0", "`file.delete.delay.ms`: files are deleted at once."),
        ("value", "false", "true", "`preallocate`: segments are always preallocated."),
        ("value", "604800000", "-1", "`retention.ms`: records are kept forever by default."),
        (
            "config_source",
            3,
            5,
            "`min.insync.replicas` is reported as a built-in default, not a cluster-wide setting.",
        ),
    )
)

_BROKER_SETTINGS = (
    Difference(
        reason="An unknown operation is a client error.",
        api="incremental_alter_configs",
        field="responses.error_code",
        kafka="unknown_server_error",
        sealog="invalid_request",
        case="incrementally_altered_configs.*",
    ),
    Difference(
        reason="Some settings that are static in Kafka are dynamic in sealog.",
        api="describe_configs",
        field="results.configs.read_only",
        kafka=True,
        sealog=False,
        case="described_settings_of_the_broker.*",
    ),
    Difference(
        reason="`log.retention.ms` defaults to -1. Kafka falls back to `log.retention.hours`.",
        api="describe_configs",
        field="results.configs.value",
        kafka=None,
        sealog="-1",
        case="described_settings_of_the_broker.*",
    ),
    Difference(
        reason="`log.retention.ms` has a default of its own, which is listed as a synonym.",
        api="describe_configs",
        field="results.configs.synonyms",
        kafka=MISSING,
        sealog=ANY,
        case="described_settings_of_the_broker.*",
    ),
)

_PRODUCERS = tuple(
    Difference(
        reason=reason, api="describe_producers", field=f"active_producers.{field}", kafka=kafka, sealog=sealog
    )
    for field, kafka, sealog, reason in (
        (
            "last_timestamp",
            ANY,
            ANY,
            "sealog reports the broker's time of the last write. Kafka reports the record's timestamp.",
        ),
        ("producer_epoch", 1, 0, "There is no marker to carry the next epoch."),
        ("last_sequence", -1, 0, "There is no marker to reset the sequence."),
        ("coordinator_epoch", 0, -1, "There is no marker to carry a coordinator epoch."),
    )
)

_CONSUMER_GROUPS = (
    Difference(
        reason="The error for a classic member with a malformed subscription repeats its member id.",
        api="join_group",
        field="member_id",
        kafka="",
        sealog=ANY,
        case="a_group_of_the_new_protocol_seen_by_others.*",
    ),
    Difference(
        reason="A topic pattern is resolved during the heartbeat. Kafka resolves it in the background.",
        api="consumer_group_heartbeat",
        field="member_epoch",
        kafka=1,
        sealog=2,
        case="first_heartbeats_that_are_refused-v1",
    ),
    Difference(
        reason="While there are few members, they heartbeat more often. The configured interval is the "
        "maximum.",
        api="consumer_group_heartbeat",
        field="heartbeat_interval",
        kafka=5000,
        sealog=500,
    ),
)

_SHARE_GROUPS = (
    *(
        Difference(
            reason="A topic is assigned at once. Kafka first initialises its state, and needs another epoch for that.",
            api="share_group_describe",
            field=field,
            kafka=3,
            sealog=2,
        )
        for field in ("group_epoch", "assignment_epoch", "member_epoch")
    ),
    Difference(
        reason="Acknowledging a finished record succeeds, because a transaction may have finished it. In Kafka it "
        "succeeds only below the start offset.",
        api="share_acknowledge",
        field="partitions.error_code",
        kafka="invalid_record_state",
        sealog="none",
        case="share_acknowledgements-.*",
    ),
    Difference(
        reason="An offset that is not known to be delivered may have been acquired before a coordinator failover.",
        api="share_acknowledge",
        field="partitions.error_code",
        kafka="invalid_request",
        sealog="invalid_record_state",
        case="share_acknowledgements-.*",
    ),
)

DIFFERENCES: tuple[Difference, ...] = (
    *_SHARE_GROUPS,
    *_PRODUCE,
    *_TRANSACTIONS,
    *_LIST_OFFSETS,
    *_CONSUMER_GROUPS,
    *_API_VERSIONS,
    *_METADATA,
    *_TOPICS,
    *_SETTINGS,
    *_BROKER_SETTINGS,
    *_PRODUCERS,
)


def on_purpose(found: Found) -> list[Difference]:
    """Return the entries that allow `found`. An empty list means that it is unexpected."""
    return [difference for difference in DIFFERENCES if difference.covers(found)]
