"""Which coordinator a simulated client must send a request to, and the shard settings of seeded runs."""

from __future__ import annotations

import itertools
import random
from collections.abc import Mapping
from typing import Any

from broker.metadata.shards import shard_of
from wire.apis import ApiKey

_KEY_FIELDS = (
    "group_id",
    "transactional_id",
    "v3_and_below_transactional_id",
    "groups",
    "groups_names",
    "group_ids",
    "transactional_ids",
    "transactions",
)
"""In order of precedence: TxnOffsetCommit goes to the group's coordinator."""


def coordinator_key(api_key: int, fields: Mapping[str, Any]) -> str | None:
    """Return the first consumer group or transactional id of a request for a coordinator, or None for any other."""
    if api_key == ApiKey.PRODUCE:
        return None
    if api_key == ApiKey.ADD_OFFSETS_TO_TXN:
        return fields["transactional_id"]
    for name in _KEY_FIELDS:
        found = fields.get(name)
        if isinstance(found, str):
            return found
        if found:
            return found[0] if isinstance(found[0], str) else coordinator_key(api_key, found[0])
    return None


def key_in_shard(shard: int, shards: int = 36) -> str:
    """Return a transactional id or group id that belongs to `shard`."""
    return next(key for key in map("k{}".format, itertools.count()) if shard_of(key, shards) == shard)


def shard_settings(seed: int) -> dict[str, int]:
    """Draw the number of shards, and a segment size with which their logs may be trimmed within a short run."""
    rng = random.Random(f"{seed}/shards")
    return {
        "coordinator_shards": rng.choice((1, 2, 5, 36)),
        "coordinator_segment_bytes": rng.choice((2 << 10, 16 << 10, 2 << 20)),
    }
