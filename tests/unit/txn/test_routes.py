"""Which successors of a joined range a coordinator still has to ask."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from txn.core.fanout import still_needed
from txn.messages import Scope

RANGES = {31: (0, 2), 32: (3, 3), 33: (4, 7)}
ROUTES = SimpleNamespace(
    locate=lambda scope: [
        one for one, (first, last) in RANGES.items() if first <= scope.last and last >= scope.first
    ]
)


@pytest.mark.parametrize(
    ("answered", "needed"),
    [
        ([], [31, 32, 33]),
        ([(0, 1)], [31, 32, 33]),
        ([(0, 2), (4, 5)], [32]),
        ([(3, 4), (6, 7)], [31, 33]),
        ([(4, 7), (0, 3), (1, 2)], []),
    ],
)
def test_answers_of_ancestors_count_for_their_partitions(answered, needed):
    assert still_needed(ROUTES, Scope(20, b"", 1, 5, 1), list(RANGES), answered) == needed
