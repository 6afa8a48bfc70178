"""IdBlocks never hands out an id twice."""

import pytest

from tests.unit.txn.store.node import Leader
from txn.core.id_blocks import IdBlocks
from txn.store import MetaStore, TryAgain


def test_block_that_the_store_refused_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Leader().store
    ids = IdBlocks(store, "/ids")

    def refuse(ops: object) -> None:
        raise TryAgain("a leadership transfer is in progress")

    with monkeypatch.context() as patch:
        patch.setattr(MetaStore, "apply", lambda self, ops: refuse(ops))
        with pytest.raises(TryAgain):
            ids.allocate()

    before_failover, _ = ids.allocate()
    after_failover, _ = IdBlocks(store, "/ids").allocate()
    assert after_failover > before_failover
