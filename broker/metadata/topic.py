"""A topic: its settings, ranges and partitions.

Each range has its own log, and every partition belongs to exactly one range.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol
from uuid import UUID

from broker.config import topic_settings as settings
from broker.config.broker_config import BrokerConfig
from storage.cleanup.policy import CleanupPolicy
from storage.segment.layout import LogConfig
from txn.participant.partition import Partition

_AS_TOTAL = -2
"""A local retention limit that equals the total one."""

_COMPRESSION_LEVELS = {
    "gzip": settings.COMPRESSION_GZIP_LEVEL,
    "lz4": settings.COMPRESSION_LZ4_LEVEL,
    "zstd": settings.COMPRESSION_ZSTD_LEVEL,
}


@dataclass(frozen=True, slots=True)
class Rules:
    """The settings in force for a topic, parsed. `broker.config.topic_settings` describes each of them."""

    max_message_bytes: int
    segment_bytes: int
    segment_ms: int
    keyed: bool
    """`cleanup.policy` includes `compact`, so every record needs a key."""
    deletes: bool
    """`cleanup.policy` includes `delete`."""
    append_time: bool
    """`message.timestamp.type` is `LogAppendTime`."""
    timestamp_before_max_ms: int
    timestamp_after_max_ms: int
    compression_type: str
    """`producer`, `uncompressed`, `gzip`, `snappy`, `lz4` or `zstd`."""
    compression_level: int | None
    """The level of `compression_type`, or None if it has no levels."""
    min_insync_replicas: int
    retention_ms: int
    """-1 means no limit."""
    retention_bytes: int
    """Per partition. -1 means no limit."""
    delete_retention_ms: int
    min_compaction_lag_ms: int
    max_compaction_lag_ms: int
    min_cleanable_dirty_ratio: float
    tiered: bool
    """`remote.storage.enable`."""
    uploads: bool
    """The topic is tiered, and `remote.log.copy.disable` is not set."""
    local_retention_ms: int
    """-1 means no limit."""
    local_retention_bytes: int
    """Per partition. -1 means no limit."""

    @classmethod
    def of(cls, config: Mapping[str, str], broker: BrokerConfig) -> Rules:
        """Combine a topic's validated settings with the broker's defaults."""
        policy = settings.CLEANUP_POLICY.of(config, broker)
        codec = settings.COMPRESSION_TYPE.of(config, broker)
        level = _COMPRESSION_LEVELS.get(codec)
        tiered = settings.REMOTE_STORAGE_ENABLE.of(config, broker)
        retention_ms = settings.RETENTION_MS.of(config, broker)
        retention_bytes = max(settings.RETENTION_BYTES.of(config, broker), -1)
        local_ms = settings.LOCAL_RETENTION_MS.of(config, broker)
        local_bytes = settings.LOCAL_RETENTION_BYTES.of(config, broker)
        return cls(
            max_message_bytes=min(settings.MAX_MESSAGE_BYTES.of(config, broker), settings.MAX_BATCH_BYTES),
            segment_bytes=settings.SEGMENT_BYTES.of(config, broker),
            segment_ms=settings.SEGMENT_MS.of(config, broker),
            # The broker's default policy can change after the topic was checked, and remote data is never compacted.
            keyed="compact" in policy and not tiered,
            deletes="delete" in policy,
            append_time=settings.TIMESTAMP_TYPE.of(config, broker) == "LogAppendTime",
            timestamp_before_max_ms=settings.TIMESTAMP_BEFORE_MAX_MS.of(config, broker),
            timestamp_after_max_ms=settings.TIMESTAMP_AFTER_MAX_MS.of(config, broker),
            compression_type=codec,
            compression_level=level.of(config, broker) if level is not None else None,
            min_insync_replicas=settings.MIN_INSYNC_REPLICAS.of(config, broker),
            retention_ms=retention_ms,
            retention_bytes=retention_bytes,
            delete_retention_ms=settings.DELETE_RETENTION_MS.of(config, broker),
            min_compaction_lag_ms=settings.MIN_COMPACTION_LAG_MS.of(config, broker),
            max_compaction_lag_ms=settings.MAX_COMPACTION_LAG_MS.of(config, broker),
            min_cleanable_dirty_ratio=settings.MIN_CLEANABLE_DIRTY_RATIO.of(config, broker),
            tiered=tiered,
            uploads=tiered and not settings.REMOTE_COPY_DISABLE.of(config, broker),
            local_retention_ms=retention_ms if local_ms == _AS_TOTAL else local_ms,
            local_retention_bytes=retention_bytes if local_bytes == _AS_TOTAL else local_bytes,
        )

    @property
    def cleanup(self) -> CleanupPolicy:
        """The settings that drive retention and compaction."""
        return CleanupPolicy(
            delete=self.deletes,
            compact=self.keyed,
            retention_ms=self.retention_ms,
            retention_bytes=self.retention_bytes,
            segment_bytes=self.segment_bytes,
            segment_ms=self.segment_ms,
            min_compaction_lag_ms=self.min_compaction_lag_ms,
            max_compaction_lag_ms=self.max_compaction_lag_ms,
            delete_retention_ms=self.delete_retention_ms,
            min_dirty_ratio=self.min_cleanable_dirty_ratio,
        )

    def log_config(self, broker: BrokerConfig) -> LogConfig:
        """Return the settings for a range's log."""
        return LogConfig(
            segment_bytes=self.segment_bytes,
            max_batch_bytes=self.max_message_bytes,
            flush_linger_ms=broker.flush_linger_ms,
            producer_ttl_ms=broker.producer_id_expiration_ms,
            max_producers=broker.limits.producers_per_topic,
        )


class TopicView(Protocol):
    """What the layers below `broker.replicas` see of a `ReplicatedTopic`."""

    name: str
    id: UUID
    config: dict[str, str]
    """The settings that differ from the defaults."""
    rules: Rules
    partitions: list[Partition]


def partitions_by_owner(record: Mapping[str, Any]) -> dict[str, int]:
    """Return how many partitions the value of a `/topic/` record charges to each owner."""
    return record.get("owners") or {"": record["partitions"]}
