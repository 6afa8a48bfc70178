"""Where a query looks up topics and offsets, and which of its offsets are read from the object store."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from pyspark_sealog.client.cluster import Cluster, TopicInfo
from pyspark_sealog.client.partitions import OffsetRange
from pyspark_sealog.source.options import SourceOptions
from wire.client.metadata import LATEST_TIERED, TopicPartition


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


class Uploaded(NamedTuple):
    """Where a partition's history lies in the object store.

    Attributes:
        directory: The topic's directory.
        end: The offset after the last upload that the brokers know of, or None if the query names no broker. After an
            unsafe recovery or a restore elsewhere, the store may hold other records than theirs beyond it.
    """

    directory: str
    end: int | None


def find_uploaded(
    log: Log, options: SourceOptions, ranges: Sequence[OffsetRange]
) -> dict[OffsetRange, Uploaded]:
    """Return the history of each range that starts with uploaded records.

    The other ranges never contact the store, so a stream that has caught up does not notice its outages.
    """
    if options.bucket is None:
        return {}
    from storage.tiered.manifest import topic_directory

    topics = log.describe_topics(piece.part.topic for piece in ranges)
    directories = {name: topic_directory(name, info.topic_id) for name, info in topics.items()}
    present = [piece for piece in ranges if piece.part.topic in topics]
    if not options.client.servers:
        return {piece: Uploaded(directories[piece.part.topic], None) for piece in present}
    last = log.list_offsets({piece.part: LATEST_TIERED for piece in present})
    return {
        piece: Uploaded(directories[piece.part.topic], last[piece.part] + 1)
        for piece in present
        if piece.start <= last[piece.part]
    }
