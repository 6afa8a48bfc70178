"""What the consumer groups of a coordinator shard use of the limits that all shards of a node share."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple


class GroupUsage(NamedTuple):
    groups: int = 0
    memory_bytes: int = 0
    patterns: int = 0


Elsewhere = Callable[[], GroupUsage]
"""Returns the sum over the node's other shards."""
