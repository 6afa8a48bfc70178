"""`HeapFreezer` freezes new replicas in batches, and collects frozen garbage after many removals."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import patch

from broker.app import heap_freezer
from broker.app.heap_freezer import GROUPS_PER_FREEZE, HeapFreezer


def test_a_full_collection_runs_only_when_more_replicas_are_gone_than_remain():
    host = SimpleNamespace(groups_added=0, groups=range(0))
    freezer = HeapFreezer(host)

    def calls(*, added, live):
        host.groups_added, host.groups = added, range(live)
        with patch.object(heap_freezer, "gc") as gc:
            freezer.check()
        return [name for name, _, _ in gc.method_calls]

    assert calls(added=GROUPS_PER_FREEZE - 1, live=GROUPS_PER_FREEZE - 1) == []
    assert calls(added=1_000, live=1_000) == ["collect", "freeze"]
    assert calls(added=1_000, live=1_000) == []
    assert calls(added=1_000, live=501) == []
    assert calls(added=1_000, live=500) == ["unfreeze", "collect", "freeze"]
    assert calls(added=1_000, live=400) == []
