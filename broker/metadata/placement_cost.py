"""The cost function that replica placement minimizes.

The total is a sum over ranges and nodes, so a change to one range can be scored without looking at the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

Cost = tuple[int, int, int, int]
"""(replicas on departing nodes, missing replicas, pairs of a range's replicas in one rack, sum of the squared
replica counts of the nodes). Costs are compared lexicographically."""

NOTHING: Cost = (0, 0, 0, 0)


def racks_of(nodes: Iterable[tuple[int, str | None]]) -> dict[int, object]:
    """Return the rack of each node. A node without a rack is a rack of its own."""
    return {node: ("of", node) if rack is None else rack for node, rack in nodes}


class Costs:
    """Scores replica changes.

    Args:
        staying: The rack of each node that keeps its replicas. All other nodes must give theirs up.
        held: The current number of replicas on each node.
    """

    def __init__(self, staying: Mapping[int, str | None], held: Mapping[int, int]) -> None:
        self.racks = racks_of(staying.items())
        self.held = Counter(held)

    def change(self, before: Sequence[int], after: Sequence[int], wanted: int) -> Cost:
        """Return the change in total cost if a range goes from `before` to `after`. Below `NOTHING` is better."""
        old, new = self._of_range(before, wanted), self._of_range(after, wanted)
        squares = 0
        for node in set(before) ^ set(after):
            if node in self.racks:
                step = 1 if node in after else -1
                squares += (self.held[node] + step) ** 2 - self.held[node] ** 2
        return new[0] - old[0], new[1] - old[1], new[2] - old[2], squares

    def _of_range(self, replicas: Sequence[int], wanted: int) -> tuple[int, int, int]:
        here = [node for node in replicas if node in self.racks]
        per_rack = Counter(self.racks[node] for node in here)
        crowded = sum(count * (count - 1) // 2 for count in per_rack.values())
        return len(replicas) - len(here), max(0, wanted - len(replicas)), crowded
