"""The list of records that a transaction acknowledges, which it sends as an offset's metadata: `ack:3,5-9`."""

from __future__ import annotations

import re
from typing import Final

from broker.peers.queues import Span

PREFIX: Final = "ack:"
_ITEM: Final = re.compile(r"(?:ack:)?([0-9]{1,18})(?:-([0-9]{1,18}))?\x00?")
"""Several lists may be joined with commas. confluent-kafka ends each with the terminator of its C string."""


def parse(metadata: str, offset: int) -> list[Span]:
    """Return the listed offsets as sorted, disjoint spans. The items may come in any order, and may overlap.

    Raises:
        ValueError: The list is malformed, or `offset` is not its highest offset plus one.
    """
    if not metadata.startswith(PREFIX):
        raise ValueError(f"the metadata {metadata[:40]!r} is not a list of offsets such as 'ack:3,5-9'")
    listed = []
    for item in metadata.split(","):
        match = _ITEM.fullmatch(item)
        if match is None or int(match[1]) > int(match[2] or match[1]):
            raise ValueError(f"{item[:40]!r} is neither an offset nor an ascending range of offsets")
        listed.append((int(match[1]), int(match[2] or match[1]) + 1))
    spans: list[Span] = []
    for first, end in sorted(listed):
        if spans and first <= spans[-1][1]:
            spans[-1] = spans[-1][0], max(end, spans[-1][1])
        else:
            spans.append((first, end))
    if offset != spans[-1][1]:
        raise ValueError(
            f"the offset must be {spans[-1][1]}, the highest listed offset plus one, not {offset}"
        )
    return spans
