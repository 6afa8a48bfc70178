"""Evidence that a batch which Spark runs again is the batch that the broker already committed.

A batch id is not evidence. A restored checkpoint, a new checkpoint or a second write in `foreachBatch` reuses the id
for other rows. The sink therefore stores a fingerprint with each commit. See docs/guides/spark.md, "Replayed batches".
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple, Self
from urllib.parse import urlsplit
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from xxhash import xxh3_128_hexdigest, xxh3_128_intdigest

from pyspark_sealog.client.encode import field_sizes
from pyspark_sealog.sink.rows import TopicRows

_MODULUS: Final = 1 << 128


class RowDigest:
    """A hash of a multiset of rows: per topic id, the sum of a 128-bit hash of each row.

    A sum does not depend on the order of the rows or on how Spark divides them among tasks. Both change on a replay.
    """

    def __init__(self) -> None:
        self.rows = 0
        self.sums: Counter[UUID] = Counter()

    def add(self, group: TopicRows) -> None:
        """Add each row's key, value, headers and explicit partition."""
        keys, values, headers = group.rows
        count = len(values)
        # The sizes separate key from value and null from empty.
        numbers = np.stack([field_sizes(keys, count), field_sizes(values, count), group.partitions], axis=1)
        prefixes = pa.Array.from_buffers(pa.binary(12), count, [None, pa.py_buffer(numbers.astype("<i4"))])
        serialized = pc.binary_join_element_wise(
            prefixes.cast(pa.binary()),
            b"" if keys is None else keys,
            values,
            b"\0" if headers is None else headers,
            b"",
            null_handling="replace",
        )
        self.sums[group.info.topic_id] += sum(
            map(xxh3_128_intdigest, serialized.to_numpy(zero_copy_only=False))
        )
        self.rows += count


class Fingerprint(NamedTuple):
    """Identifies what a batch wrote, and where. The broker stores `str(fingerprint)` without interpreting it."""

    topics: str
    """A hash of the destination's topic ids. A topic that was deleted and created again has a new id."""
    content: str
    """A hash of all rows."""
    plan: str
    """A hash of the batch's entry in Spark's offset log, or empty if that is not available."""

    @classmethod
    def of(
        cls, digests: Iterable[RowDigest], plan: str, former_ids: Mapping[UUID, UUID] | None = None
    ) -> Self:
        """Combine the digests of a batch's tasks. `former_ids` maps each topic id to the one before a restore."""
        sums: Counter[UUID] = Counter()
        for digest in digests:
            sums.update(digest.sums)
        if former_ids is not None:
            sums = Counter({former_ids[topic_id]: total for topic_id, total in sums.items()})
        topic_ids = sorted(sums)
        return cls(
            xxh3_128_hexdigest(b"".join(topic_id.bytes for topic_id in topic_ids)),
            xxh3_128_hexdigest(b"".join((sums[topic_id] % _MODULUS).to_bytes(16) for topic_id in topic_ids)),
            plan,
        )

    def __str__(self) -> str:
        return "/".join(self)

    def has_topics_of(self, stored: str) -> bool:
        return stored.partition("/")[0] == self.topics

    def mismatch(self, stored: str) -> str | None:
        """Return why the stored fingerprint may belong to another batch, or None if it belongs to this one."""
        fields = stored.split("/")
        if len(fields) != len(self):
            return "it was committed without a fingerprint"
        committed = Fingerprint(*fields)
        if not self.has_topics_of(stored):
            return "it went to other topics, or to a topic that has since been deleted and created again"
        if committed.content == self.content or (self.plan and committed.plan == self.plan):
            return None
        return "it had different rows"


def plan_digest(checkpoint_location: str | None, query_id: str, batch_id: int) -> str:
    """Hash the entry that Spark wrote to its offset log before it ran the batch.

    The entry holds the batch's input offsets and the time at which Spark planned it. It identifies a replay even if
    the query is not deterministic, for example because it calls `uuid()`.

    Returns:
        The hash. It is empty if the checkpoint is not in the driver's local or mounted file system, because Python
        data sources have no access to Hadoop's file systems.
    """
    if checkpoint_location is None:
        return ""
    url = urlsplit(checkpoint_location)
    if url.scheme not in ("", "file"):
        return ""
    directory = Path(url.path if url.scheme else checkpoint_location)
    try:
        # A path without a scheme may refer to HDFS, so check that the local directory belongs to this query.
        if json.loads((directory / "metadata").read_bytes())["id"] != query_id:
            return ""
        return xxh3_128_hexdigest((directory / "offsets" / str(batch_id)).read_bytes())
    except (OSError, ValueError, KeyError):
        return ""  # The rows alone then decide, which can fail a replay but never loses data.
