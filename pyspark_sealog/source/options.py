"""The options of the source. See docs/reference/spark-options.md, "Source"."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from pyspark_sealog.client.settings import READ_UNCOMMITTED, ClientSettings, client_settings
from pyspark_sealog.errors import OptionError
from pyspark_sealog.option_parsing import (
    SEGMENT_OPTIONS,
    SOURCE_OPTIONS,
    STORE_OPTION_PREFIX,
    USE_FROM_JSON,
    Options,
)
from wire.client.metadata import EARLIEST, LATEST, TopicPartition
from wire.schemas.settings import RegistrySettings, parse_urls

_BATCH_ONLY: Final = ("endingOffsets", "endingTimestamp", "endingOffsetsByTimestamp")
_SECONDS_PER_UNIT: Final = {"": 0.001, "ms": 0.001, "s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_FORMAT_OPTIONS: Final = {
    "binary": (),
    "string": (),
    "avro": ("Subject", "SchemaVersion"),
    "protobuf": ("Subject", "SchemaVersion", "Message"),
}
"""The options that each format takes, without their prefix `key` or `value`."""
_BY_PARTITION_EXAMPLE: Final = '{"topic": {"0": 23}}'


@dataclass(frozen=True, slots=True)
class Boundary:
    """Where reading starts or ends. Exactly one field is set."""

    offset: int | None = None
    """EARLIEST or LATEST, for all partitions."""
    offsets: Mapping[TopicPartition, int] | None = None
    time_ms: int | None = None
    times_ms: Mapping[TopicPartition, int] | None = None

    def is_at(self, part: TopicPartition, sentinel: int) -> bool:
        """Return whether the partition's boundary is given as `sentinel`, which is EARLIEST or LATEST."""
        return (self.offset if self.offsets is None else self.offsets.get(part)) == sentinel


@dataclass(frozen=True, slots=True)
class FormatOptions:
    """How keys or values are decoded. All fields but `name` apply only to the formats with a schema registry."""

    name: str
    """`binary`, `string`, `avro` or `protobuf`."""
    subject: str | None = None
    version: str = "latest"
    message: str | None = None


@dataclass(frozen=True, slots=True)
class ColumnOptions:
    """Selects the source's columns and their types."""

    include_headers: bool
    columns: tuple[str, ...]
    """Empty for all columns."""
    key: FormatOptions
    value: FormatOptions
    permissive: bool
    """Report a record that cannot be decoded in the column `error`, instead of failing."""
    registry: RegistrySettings | None


@dataclass(frozen=True, slots=True)
class BucketOptions:
    """The object store that holds the history of tiered topics."""

    url: str
    store_options: Mapping[str, str] = field(repr=False)
    timeout_s: float


@dataclass(frozen=True, slots=True)
class SourceOptions:
    """The parsed options of a source that reads from brokers, an object store or both. A limit of 0 means no limit."""

    client: ClientSettings
    """It lists no servers if the query reads only the object store."""
    bucket: BucketOptions | None
    topics: tuple[str, ...]
    pattern: str | None
    assigned: tuple[TopicPartition, ...]
    starting: Boundary
    ending: Boundary
    snapshot: bool
    """`endingOffsets=snapshot`: the driver fixes the offsets once, instead of each task when it runs."""
    whole_transactions: bool
    """Batches end at snapshots. Those reach beyond the LSO, so `client` then looks up offsets uncommitted."""
    late_start_is_latest: bool
    """Start at the end of a partition that has no record at or after the starting timestamp, instead of failing."""
    fail_on_data_loss: bool
    min_partitions: int
    max_records_per_partition: int
    max_offsets_per_trigger: int
    min_offsets_per_trigger: int
    max_trigger_delay_s: float
    columns: ColumnOptions

    @property
    def location(self) -> str:
        """Where topics are looked up, for messages."""
        return self.bucket.url if self.bucket and not self.client.servers else self.client.servers_text


@dataclass(frozen=True, slots=True)
class SegmentOptions:
    """The parsed options of a source that reads segment files."""

    paths: tuple[str, ...]
    topics: tuple[str, ...]
    pattern: str | None
    fail_on_data_loss: bool
    min_partitions: int
    columns: ColumnOptions


def source_options(given: Mapping[str, str], *, streaming: bool | None) -> SourceOptions:
    """Parse and check the options without contacting a broker.

    Args:
        given: The options as Spark passes them.
        streaming: None while Spark only asks for the schema, and has not said which kind of query this is.

    Raises:
        OptionError: An option is unknown, missing, invalid or in conflict with another one.
    """
    options = Options(given)
    client = client_settings(given, need_servers="remoteStorage" not in options)
    for name in _BATCH_ONLY:
        if streaming and name in options:
            raise OptionError(f"option {name} is only valid for batch queries")
    _check_subscription(options)
    starting = _boundary(options, "starting", LATEST if streaming else EARLIEST)
    if streaming is False and LATEST in (starting.offset, *(starting.offsets or {}).values()):
        raise OptionError("option startingOffsets: a batch query cannot start at the latest offset (-1)")
    ending = _boundary(options, "ending", LATEST)
    if EARLIEST in (ending.offset, *(ending.offsets or {}).values()):
        raise OptionError("option endingOffsets: a query cannot end at the earliest offset (-2)")
    min_offsets = options.integer("minOffsetsPerTrigger", 0, minimum=1)
    max_offsets = options.integer("maxOffsetsPerTrigger", 0, minimum=1)
    if max_offsets and min_offsets > max_offsets:
        raise OptionError("option minOffsetsPerTrigger is greater than maxOffsetsPerTrigger")
    whole_transactions = options.boolean("wholeTransactions", False)
    if whole_transactions:
        _check_whole_transactions(client, ending)
        client = replace(client, isolation_level=READ_UNCOMMITTED)
    return SourceOptions(
        client=client,
        bucket=_bucket_options(options, client),
        topics=options.names("subscribe"),
        pattern=_pattern(options),
        assigned=_assigned(options),
        starting=starting,
        ending=ending,
        snapshot=(options.get("endingOffsets") or "").strip().lower() == "snapshot",
        whole_transactions=whole_transactions,
        late_start_is_latest=options.choice(
            "startingOffsetsByTimestampStrategy", {"error": False, "latest": True}, False
        ),
        fail_on_data_loss=options.boolean("failOnDataLoss", True),
        min_partitions=options.integer("minPartitions", 0, minimum=1),
        max_records_per_partition=options.integer("maxRecordsPerPartition", 0, minimum=1),
        max_offsets_per_trigger=max_offsets,
        min_offsets_per_trigger=min_offsets,
        max_trigger_delay_s=_trigger_delay_s(options.get("maxTriggerDelay") or "15m"),
        columns=_column_options(options),
    )


def _check_whole_transactions(client: ClientSettings, ending: Boundary) -> None:
    if not client.servers:
        raise OptionError(
            "option wholeTransactions needs kafka.bootstrap.servers: each partition is uploaded on its own, "
            "so the object store alone can hold part of a transaction"
        )
    if client.isolation_level == READ_UNCOMMITTED:
        raise OptionError("option wholeTransactions conflicts with kafka.isolation.level=read_uncommitted")
    if ending.offset != LATEST:
        raise OptionError(
            "option wholeTransactions ends at a snapshot: remove the ending offsets or timestamps"
        )


def segment_options(given: Mapping[str, str]) -> SegmentOptions:
    """Parse and check the options of a source with the `segments` option.

    Raises:
        OptionError: An option is unknown, invalid, or only applies to reading from a broker.
    """
    broker_only = {name.lower() for name in SOURCE_OPTIONS if name not in SEGMENT_OPTIONS}
    for name in given:
        if name.lower().startswith("kafka.") or name.lower() in broker_only:
            raise OptionError(
                f"option {name} cannot be combined with segments, which reads files without a broker"
            )
    options = Options(given, SEGMENT_OPTIONS)
    if not options.names("segments"):
        raise OptionError("option segments is empty: give files or directories")
    return SegmentOptions(
        paths=options.names("segments"),
        topics=options.names("subscribe"),
        pattern=_pattern(options),
        fail_on_data_loss=options.boolean("failOnDataLoss", True),
        min_partitions=options.integer("minPartitions", 0, minimum=1),
        columns=_column_options(options),
    )


def _column_options(options: Options) -> ColumnOptions:
    key, value = _format_options(options, "key"), _format_options(options, "value")
    return ColumnOptions(
        include_headers=options.boolean("includeHeaders", False),
        columns=options.names("columns"),
        key=key,
        value=value,
        permissive=options.choice("decodeMode", {"failfast": False, "permissive": True}, False),
        registry=registry_settings(options) if key.subject or value.subject else None,
    )


def _format_options(options: Options, side: str) -> FormatOptions:
    """Parse the options of `side`, which is "key" or "value"."""
    if (options.get(f"{side}Format") or "").lower() == "json":
        raise OptionError(f"option {side}Format=json is not supported: {USE_FROM_JSON}")
    name = options.choice(f"{side}Format", {name: name for name in _FORMAT_OPTIONS}, "binary")
    for suffix in _FORMAT_OPTIONS["protobuf"]:
        if side + suffix in options and suffix not in _FORMAT_OPTIONS[name]:
            raise OptionError(f"option {side}{suffix} does not apply to {side}Format={name}")
    if not _FORMAT_OPTIONS[name]:
        return FormatOptions(name)
    subject = options.get(f"{side}Subject")
    if not subject:
        topics = {*options.names("subscribe"), *(part.topic for part in _assigned(options))}
        if len(topics) != 1:
            raise OptionError(f"option {side}Subject is required unless the query names exactly one topic")
        subject = f"{topics.pop()}-{side}"
    version = options.integer(f"{side}SchemaVersion", 0, minimum=1)
    return FormatOptions(name, subject, str(version or "latest"), options.get(f"{side}Message"))


def _bucket_options(options: Options, client: ClientSettings) -> BucketOptions | None:
    url, store_options = options.get("remoteStorage"), options.with_prefix(STORE_OPTION_PREFIX)
    if url is None:
        if store_options:
            raise OptionError(
                f"option {STORE_OPTION_PREFIX}{min(store_options)} needs the option remoteStorage"
            )
        return None
    if not url.strip():
        raise OptionError("option remoteStorage is empty: give the brokers' remote_storage.url")
    return BucketOptions(url.strip(), store_options, client.api_timeout_s)


def _check_subscription(options: Options) -> None:
    given = [name for name in ("subscribe", "subscribePattern", "assign") if name in options]
    if len(given) != 1:
        raise OptionError(
            "set exactly one of the options subscribe, subscribePattern and assign"
            + (f", not {' and '.join(given)}" if given else "")
        )
    if given == ["subscribe"] and not options.names("subscribe"):
        raise OptionError("option subscribe is empty")


def _pattern(options: Options) -> str | None:
    pattern = options.get("subscribePattern")
    if pattern is not None:
        try:
            re.compile(pattern)
        except re.error as error:
            raise OptionError(f"option subscribePattern: {pattern!r}: {error}") from None
    return pattern


def _assigned(options: Options) -> tuple[TopicPartition, ...]:
    if (text := options.get("assign")) is None:
        return ()
    assigned = set()
    for topic, partitions in _json_object("assign", text).items():
        if not isinstance(partitions, list) or not all(
            type(index) is int and index >= 0 for index in partitions
        ):
            raise OptionError('option assign must have the form {"topic": [0, 1]}')
        assigned |= {TopicPartition(topic, index) for index in partitions}
    if not assigned:
        raise OptionError("option assign names no partition")
    return tuple(sorted(assigned))


def _boundary(options: Options, side: str, default: int) -> Boundary:
    """The precedence is the Kafka connector's: one timestamp, then timestamps by partition, then offsets."""
    if f"{side}Timestamp" in options:
        return Boundary(time_ms=options.integer(f"{side}Timestamp", 0))
    name = f"{side}OffsetsByTimestamp"
    if (text := options.get(name)) is not None:
        return Boundary(times_ms=_by_partition(name, text, minimum=0))
    name = f"{side}Offsets"
    if (text := options.get(name)) is None:
        return Boundary(offset=default)
    if text.lstrip().startswith("{"):
        return Boundary(offsets=_by_partition(name, text, minimum=EARLIEST))
    keywords = {"earliest": EARLIEST, "latest": LATEST} | ({"snapshot": LATEST} if side == "ending" else {})
    if text.strip().lower() not in keywords:
        raise OptionError(f"option {name}: {text!r} is not {', '.join(keywords)} or {_BY_PARTITION_EXAMPLE}")
    return Boundary(offset=keywords[text.strip().lower()])


def _by_partition(name: str, text: str, minimum: int) -> dict[TopicPartition, int]:
    values: dict[TopicPartition, int] = {}
    for topic, partitions in _json_object(name, text).items():
        if not isinstance(partitions, dict) or not all(
            index.isdecimal() and type(value) is int for index, value in partitions.items()
        ):
            raise OptionError(f"option {name} must have the form {_BY_PARTITION_EXAMPLE}")
        values |= {TopicPartition(topic, int(index)): value for index, value in partitions.items()}
    for part, value in values.items():
        if value < minimum:
            raise OptionError(f"option {name}: {value} for {part} is less than {minimum}")
    return values


def _json_object(name: str, text: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except ValueError as error:
        raise OptionError(f"option {name} is not valid JSON: {error}") from None
    if not isinstance(value, dict):
        raise OptionError(f"option {name} is not a JSON object")
    return value


def _trigger_delay_s(text: str) -> float:
    match = re.fullmatch(r"(\d+)\s*([a-z]*)", text.strip().lower())
    if match is None or match[2] not in _SECONDS_PER_UNIT:
        raise OptionError(f"option maxTriggerDelay: {text!r} is not a duration such as 500ms, 30s, 15m or 1h")
    return int(match[1]) * _SECONDS_PER_UNIT[match[2]]


def registry_settings(options: Options) -> RegistrySettings:
    """Parse the `schema.registry.*` options. Raises OptionError."""
    try:
        urls = parse_urls(options.get("schema.registry.url") or "")
    except ValueError as error:
        raise OptionError(f"option schema.registry.url: {error}") from None
    if not urls:
        raise OptionError("option schema.registry.url is required for the formats avro and protobuf")
    return RegistrySettings(
        urls=urls,
        user_info=options.get("schema.registry.basic.auth.user.info"),
        ca_file=options.get("schema.registry.ssl.truststore.location"),
        timeout_s=options.integer("schema.registry.timeout.ms", 60_000, minimum=1) / 1000,
    )
