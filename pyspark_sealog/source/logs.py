"""Where a query looks up topics and offsets, and which of its offsets are read from the object store."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from pyspark_sealog.client.cluster import Cluster, TopicInfo
from pyspark_sealog.client.partitions import LATEST_TIERED, OffsetRange, TopicPartition
from pyspark_sealog.source.options import SourceOptions


class Log(Protocol):
    """The look-ups that planning needs. `Cluster` describes them, and `BucketLog` is the other implementation."""

    def topic_names(self) -> list[str]: ...

    def describe_topics(self, names: Iterable[str], /) -> dict[str, TopicInfo]: ...

    def list_offsets(self, timestamps: Mapping[TopicPartition, int], /) -> dict[TopicPartition, int]: ...

    def close(self) -> None: ...


def open_log(options: SourceOptions) -> Log:
    """Return the brokers, or the object store if the query names no broker."""
    if options.client.servers:
        return Cluster(options.client)
    from pyspark_sealog.source.bucket import BucketLog  # Imports dominate the run time of a planning step.

    assert options.bucket is not None
    return BucketLog(options.bucket)


def bucket_directories(
    log: Log, options: SourceOptions, ranges: Sequence[OffsetRange]
) -> dict[OffsetRange, str]:
    """Return the topic's directory in the object store for each range that starts with uploaded records.

    The other ranges never contact the store, so a stream that has caught up does not notice its outages.
    """
    if options.bucket is None:
        return {}
    from storage.tiered.manifest import topic_directory

    topics = log.describe_topics(piece.part.topic for piece in ranges)
    present = [piece for piece in ranges if piece.part.topic in topics]
    last_uploaded = log.list_offsets({piece.part: LATEST_TIERED for piece in present})
    return {
        piece: topic_directory(piece.part.topic, topics[piece.part.topic].topic_id)
        for piece in present
        if piece.start <= last_uploaded[piece.part] or not options.client.servers
    }
