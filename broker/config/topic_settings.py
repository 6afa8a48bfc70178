"""Every topic setting of Apache Kafka 4.4.0: its type, its default and what sealog does with it.

This table is the only definition of topic settings. CreateTopics, AlterConfigs and DescribeConfigs use it, and
docs/reference/topic-settings.md is generated from it. Code reads a value through the setting's constant:

    retention_ms = topic_settings.RETENTION_MS.of(topic.config, broker_config)
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Generic, TypeVar, cast

from broker.config import value_types as values
from broker.config.broker_config import BrokerConfig
from broker.config.value_types import LONG_MAX, ValueType, format_value
from wire.errors import ErrorCode, KafkaError

log = logging.getLogger("sealog")

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

MAX_BATCH_BYTES: Final = 100 << 20
"""The largest batch that the log and replication handle, whatever `max.message.bytes` allows."""


@dataclass(frozen=True, slots=True)
class Setting(Generic[T_co]):
    """One topic setting.

    Attributes:
        name: Kafka's name.
        type: The accepted values.
        default: The value for topics that do not set one, unless `broker_field` is given.
        description: What the setting does, or why it has no effect.
        broker_name: Kafka's name of the broker setting that provides the default (a synonym, KIP-226).
        broker_field: The field of `BrokerConfig` that provides the default.
        has_effect: False if the value is only stored and reported.
        internal: DescribeConfigs lists the setting only for topics that set it.
    """

    name: str
    type: ValueType[T_co]
    default: T_co | None
    description: str
    broker_name: str | None = None
    broker_field: str | None = None
    has_effect: bool = True
    internal: bool = False

    @property
    def documentation(self) -> str:
        """The text that DescribeConfigs returns."""
        return self.description if self.has_effect else f"Stored, but has no effect. {self.description}"

    def default_text(self, broker: BrokerConfig) -> str:
        """Return the value for topics that do not set one, as text."""
        return format_value(self.of({}, broker))

    def of(self, overrides: Mapping[str, str], broker: BrokerConfig) -> T_co:
        """Return the value in force for a topic.

        Args:
            overrides: The settings of the topic, as returned by `validate`.
            broker: Provides the defaults.
        """
        text = overrides.get(self.name)
        if text is not None:
            try:
                return self.type.parse(text)
            except ValueError as reason:
                # Another version of sealog stored it. That must not keep the node from starting.
                log.warning("using the default instead of the stored %s=%r: %s", self.name, text, reason)
        default = self.default if self.broker_field is None else getattr(broker, self.broker_field)
        return cast(T_co, tuple(default) if isinstance(default, list) else default)


_table: dict[str, Setting[object]] = {}
SETTINGS: Final[Mapping[str, Setting[object]]] = _table
"""All settings by name."""


def _define(
    name: str,
    value_type: ValueType[T],
    default: T | None,
    description: str,
    broker_name: str | None = None,
    broker_field: str | None = None,
) -> Setting[T]:
    setting = Setting(name, value_type, default, description, broker_name, broker_field)
    _table[name] = setting
    return setting


def _store_only(
    name: str, value_type: ValueType[T], default: T | None, reason: str, broker_name: str | None = None
) -> None:
    _table[name] = Setting(
        name, value_type, default, reason, broker_name, has_effect=False, internal=default is None
    )


# fmt: off
CLEANUP_POLICY: Final = _define(
    "cleanup.policy", values.list_of("delete", "compact"), None,
    "What happens to old records. `delete` removes them by age or size, and `compact` keeps the latest value of each "
    "key. Both can be given. With an empty list, all records are kept.",
    "log.cleanup.policy", "cleanup_policy")
COMPRESSION_TYPE: Final = _define(
    "compression.type", values.one_of("producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"), None,
    "The codec in which batches are stored. `producer` keeps the producer's codec. With any other value, the broker "
    "recompresses batches that arrive in a different codec.",
    "compression.type", "compression_type")
COMPRESSION_GZIP_LEVEL: Final = _define(
    "compression.gzip.level", values.int32(1, 9, also=-1), -1,
    "The level that the broker uses when it recompresses a batch with gzip. -1 is the codec's default.",
    "compression.gzip.level")
COMPRESSION_LZ4_LEVEL: Final = _define(
    "compression.lz4.level", values.int32(1, 17), 9,
    "The level that the broker uses when it recompresses a batch with lz4.",
    "compression.lz4.level")
COMPRESSION_ZSTD_LEVEL: Final = _define(
    "compression.zstd.level", values.int32(-131_072, 22), 3,
    "The level that the broker uses when it recompresses a batch with zstd.",
    "compression.zstd.level")
DEAD_LETTERS_ENABLE: Final = _define(
    "errors.deadletterqueue.group.enable", values.boolean(), False,
    "Let share groups write their dead letters to this topic (KIP-1191).")
DELETE_RETENTION_MS: Final = _define(
    "delete.retention.ms", values.int64(0), None,
    "How long compaction keeps a tombstone, in milliseconds.",
    "log.cleaner.delete.retention.ms", "delete_retention_ms")
LOCAL_RETENTION_BYTES: Final = _define(
    "local.retention.bytes", values.int64(-2), -2,
    "How much data each partition of a tiered topic keeps on the brokers' disks, in bytes. Data that has not been "
    "uploaded is always kept. -1 means no limit, and -2 the value of `retention.bytes`.",
    "log.local.retention.bytes")
LOCAL_RETENTION_MS: Final = _define(
    "local.retention.ms", values.int64(-2), -2,
    "How long a tiered topic keeps records on the brokers' disks, in milliseconds. Data that has not been uploaded is "
    "always kept. -1 means no limit, and -2 the value of `retention.ms`.",
    "log.local.retention.ms")
MAX_COMPACTION_LAG_MS: Final = _define(
    "max.compaction.lag.ms", values.int64(1), None,
    "The longest time that a record stays ineligible for compaction, in milliseconds. The active segment is "
    "rolled at this age. It must not be below `min.compaction.lag.ms`.",
    "log.cleaner.max.compaction.lag.ms", "max_compaction_lag_ms")
MAX_MESSAGE_BYTES: Final = _define(
    "max.message.bytes", values.int32(0), None,
    f"The largest record batch that is accepted, in bytes. Values above {MAX_BATCH_BYTES} act as {MAX_BATCH_BYTES}.",
    "message.max.bytes", "message_max_bytes")
TIMESTAMP_AFTER_MAX_MS: Final = _define(
    "message.timestamp.after.max.ms", values.int64(0), 3_600_000,
    "How far a record's timestamp may be ahead of the broker's clock, in milliseconds. Applies with `CreateTime`. "
    "The producer gets INVALID_TIMESTAMP for a later one.",
    "log.message.timestamp.after.max.ms")
TIMESTAMP_BEFORE_MAX_MS: Final = _define(
    "message.timestamp.before.max.ms", values.int64(0), LONG_MAX,
    "How far a record's timestamp may be behind the broker's clock, in milliseconds. Applies with `CreateTime`. "
    "The producer gets INVALID_TIMESTAMP for an earlier one.",
    "log.message.timestamp.before.max.ms")
TIMESTAMP_TYPE: Final = _define(
    "message.timestamp.type", values.one_of("CreateTime", "LogAppendTime"), "CreateTime",
    "Whether a record keeps the producer's timestamp (`CreateTime`) or gets the broker's (`LogAppendTime`).",
    "log.message.timestamp.type")
MIN_CLEANABLE_DIRTY_RATIO: Final = _define(
    "min.cleanable.dirty.ratio", values.ratio(), None,
    "The share of a partition that must be uncompacted before a compaction starts.",
    "log.cleaner.min.cleanable.ratio", "min_cleanable_dirty_ratio")
MIN_COMPACTION_LAG_MS: Final = _define(
    "min.compaction.lag.ms", values.int64(0), None,
    "The shortest time that a record stays uncompacted, in milliseconds.",
    "log.cleaner.min.compaction.lag.ms", "min_compaction_lag_ms")
MIN_INSYNC_REPLICAS: Final = _define(
    "min.insync.replicas", values.int32(1), None,
    "How many replicas must have an `acks=all` write. Raft requires a majority in any case, so only a value above the "
    "majority changes anything: the write then waits for that many replicas, and gets NOT_ENOUGH_REPLICAS while fewer "
    "are in sync. As in Kafka, a value above the replication factor acts as the replication factor.",
    "min.insync.replicas", "min_insync_replicas")
REMOTE_COPY_DISABLE: Final = _define(
    "remote.log.copy.disable", values.boolean(), False,
    "Stop uploading a tiered topic. What is in the object store stays readable until it expires.")
REMOTE_DELETE_ON_DISABLE: Final = _define(
    "remote.log.delete.on.disable", values.boolean(), False,
    "Must be `true` to switch `remote.storage.enable` off, which deletes the topic's data in the object store.")
REMOTE_STORAGE_ENABLE: Final = _define(
    "remote.storage.enable", values.boolean(), False,
    "Upload sealed segments to the object store (tiered storage, KIP-405). Not allowed for compacted topics.")
RETENTION_BYTES: Final = _define(
    "retention.bytes", values.int64(), None,
    "How much data each partition keeps, in bytes. A negative value means no limit.",
    "log.retention.bytes", "retention_bytes")
RETENTION_MS: Final = _define(
    "retention.ms", values.int64(-1), None,
    "How long records are kept, in milliseconds. -1 means no limit. Kafka's default is seven days.",
    "log.retention.ms", "retention_ms")
SEGMENT_BYTES: Final = _define(
    "segment.bytes", values.int32(1 << 16), None,
    "The size at which a segment is sealed, in bytes. The partitions of a range share their segments. Small batches of "
    "several partitions fill a segment's index sooner, which also seals it. Kafka's minimum is 1048576.",
    "log.segment.bytes", "segment_bytes")
SEGMENT_MS: Final = _define(
    "segment.ms", values.int64(1), None,
    "The age at which a segment is sealed even if it is not full, in milliseconds.",
    "log.roll.ms", "segment_ms")

_FLUSH = "Data is flushed before an `acks=all` write or a commit is acknowledged, otherwise within `flush_linger_ms`."
_THROTTLE = "Replication is not throttled."
_COPY_LAG = "A sealed segment is uploaded as soon as its transactions are resolved."

_store_only("file.delete.delay.ms", values.int64(0), 0, "Files are deleted at once.", "log.segment.delete.delay.ms")
_store_only("flush.messages", values.int64(1), LONG_MAX, _FLUSH, "log.flush.interval.messages")
_store_only("flush.ms", values.int64(0), LONG_MAX, _FLUSH)
_store_only("follower.replication.throttled.replicas", values.replica_list(), (), _THROTTLE)
_store_only("index.interval.bytes", values.int32(0), 4096, "The index has one entry for each run of batches.",
            "log.index.interval.bytes")
_store_only("internal.segment.bytes", values.int32(), None, "Kafka uses it in its own tests. Set `segment.bytes`.")
_store_only("leader.replication.throttled.replicas", values.replica_list(), (), _THROTTLE)
_store_only("max.decompressed.message.bytes", values.int32(1, 2147483639), 2147483639,
            "A batch may decompress to 128 MiB, whatever the size of its records.", "max.decompressed.message.bytes")
_store_only("preallocate", values.boolean(), True, "Segment files always grow in preallocated steps.",
            "log.preallocate")
_store_only("remote.copy.lag.bytes", values.int64(-1), -1, _COPY_LAG, "log.remote.copy.lag.bytes")
_store_only("remote.copy.lag.ms", values.int64(-1), 0, _COPY_LAG, "log.remote.copy.lag.ms")
_store_only("segment.index.bytes", values.int32(4), 10 << 20, "The index is stored in the segment's footer.",
            "log.index.size.max.bytes")
_store_only("segment.jitter.ms", values.int64(0), 0, "Segments are sealed without a random delay.")
_store_only("unclean.leader.election.enable", values.boolean(), False,
            "Raft never elects a replica that lacks committed records.", "unclean.leader.election.enable")
# fmt: on


def find(name: str) -> Setting[object]:
    """Return the setting called `name`.

    Raises:
        KafkaError: INVALID_CONFIG if there is no such setting.
    """
    setting = SETTINGS.get(name)
    if setting is None:
        raise KafkaError(ErrorCode.invalid_config, f"unknown topic setting {name!r}")
    return setting


def validate(overrides: Mapping[str, str | None]) -> dict[str, str]:
    """Check all the settings of a topic and return them in Kafka's canonical spelling.

    Raises:
        KafkaError: INVALID_CONFIG for an unknown name, a missing or invalid value, or contradictory values.
    """
    checked = {name: format_value(find(name).type.check(name, text)) for name, text in overrides.items()}
    # Like Kafka, compare only what the topic sets itself: the broker's defaults can change later.
    min_lag_ms = int(checked.get(MIN_COMPACTION_LAG_MS.name, 0))
    max_lag_ms = int(checked.get(MAX_COMPACTION_LAG_MS.name, LONG_MAX))
    if min_lag_ms > max_lag_ms:
        raise KafkaError(
            ErrorCode.invalid_config,
            f"min.compaction.lag.ms ({min_lag_ms}) must not be above max.compaction.lag.ms ({max_lag_ms})",
        )
    return checked


def check_tiering(checked: Mapping[str, str], broker: BrokerConfig, before: Mapping[str, str]) -> None:
    """Check the settings of tiered storage against each other, by the rules of Kafka's LogConfig.

    Args:
        checked: The result of `validate`.
        before: The topic's current settings; empty for a new topic.

    Raises:
        KafkaError: INVALID_CONFIG.
    """

    def invalid(message: str) -> KafkaError:
        return KafkaError(ErrorCode.invalid_config, message)

    if not REMOTE_STORAGE_ENABLE.of(checked, broker):
        if REMOTE_STORAGE_ENABLE.of(before, broker) and not REMOTE_DELETE_ON_DISABLE.of(checked, broker):
            raise invalid(
                "switching remote.storage.enable off deletes the remote data, so it needs "
                "remote.log.delete.on.disable=true; to keep the data, set remote.log.copy.disable=true instead"
            )
        return
    if broker.peers and not broker.remote_storage.url:
        raise invalid("tiered storage on a cluster needs the same remote_storage.url on every node")
    if "compact" in CLEANUP_POLICY.of(checked, broker):
        raise invalid("remote.storage.enable=true is not allowed for compacted topics")
    for local_setting, total_setting in (
        (LOCAL_RETENTION_MS, RETENTION_MS),
        (LOCAL_RETENTION_BYTES, RETENTION_BYTES),
    ):
        local, total = local_setting.of(checked, broker), total_setting.of(checked, broker)
        both = f"{local_setting.name} ({local}) and {total_setting.name} ({total})"
        if total >= 0 and (local == -1 or local > total):
            raise invalid(f"local retention must not exceed the total: {both}")
        if REMOTE_COPY_DISABLE.of(checked, broker) and local not in (-2, total):
            raise invalid(
                f"with remote.log.copy.disable=true, local retention must be -2 or the total: {both}"
            )
