"""Spreads the leadership of the coordinator shards over the nodes. No I/O.

There is only about one shard range per node, so the busiest node often shares no range with the idlest. Leaderships
then move along a chain of nodes, each of which gains the leadership of one range and gives up another.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

MAX_CHAIN: Final = 4
MAX_CHAINS: Final = 5_000
"""One search examines no more chains than this."""


class Transfer(NamedTuple):
    """A possible leadership transfer of the range `name`, which has `shards` shards."""

    name: str
    shards: int
    source: int
    target: int


def best_chain(led: Mapping[int, int], possible: Sequence[Transfer]) -> tuple[Transfer, ...]:
    """Return one of the shortest chains of transfers that even out the load, or () if there is none.

    Each result lowers the sum of the squared loads, so repeating the search ends.

    Args:
        led: How many shards each node leads.
    """
    chains: list[tuple[Transfer, ...]] = [(one,) for one in possible]
    for _ in range(MAX_CHAIN):
        best = min(chains, key=lambda chain: _change(led, chain), default=())
        if _change(led, best) < 0:
            return best
        chains = [longer for chain in chains for longer in _extensions(chain, possible)][:MAX_CHAINS]
    return ()


def _extensions(chain: tuple[Transfer, ...], possible: Sequence[Transfer]) -> Iterator[tuple[Transfer, ...]]:
    if all(one.source != chain[-1].target for one in chain):
        yield from ((*chain, one) for one in possible if one.source == chain[-1].target)


def _change(led: Mapping[int, int], chain: Sequence[Transfer]) -> int:
    """Return the change in the sum of the squared loads."""
    steps: dict[int, int] = {}
    for one in chain:
        steps[one.source] = steps.get(one.source, 0) - one.shards
        steps[one.target] = steps.get(one.target, 0) + one.shards
    return sum(step * (2 * led.get(node, 0) + step) for node, step in steps.items())
