"""Lazy begins: a transactions v2 producer on a cluster may begin a transaction without waiting for a flush.

Normally a transaction's record is durable before its first write is acknowledged, so that any later coordinator
knows about it. That costs a second flush per transaction. To avoid it, EndTxn v5 (KIP-890) sets `lazy_begin` on the
transactional id in the batch that it writes anyway: the next transaction may begin without a durable record. If
metadata may have been lost since then, the producer gets an abortable error, from which clients recover; see
`Identities.may_have_lost`.

The sweep in this module clears the flag of idle ids, so that a later failure does not affect them. Transactions v1
never begin lazily, because their EndTxn could not detect the loss (T5).
"""

from __future__ import annotations

from storage.io.clock import Scheduler
from txn.core.identities import Identities
from txn.store import MetaStore, Op
from txn.sweep import Sweep

IDLE_MS = 5_000
INTERVAL_MS = 1_000
IDS_PER_STEP = 1_000


class LazyBeginSweep(Sweep):
    """Clears the `lazy_begin` flag of idle transactional ids."""

    def __init__(self, store: MetaStore, scheduler: Scheduler, identities: Identities) -> None:
        super().__init__(scheduler)
        self._store = store
        self._ids = identities

    def part(self, before_ms: int) -> bool:
        flagged = self._ids.lazy_begin
        ops: list[Op] = []
        for _ in range(min(len(flagged), IDS_PER_STEP)):
            name, held = next(iter(flagged.items()))
            if self._ids.get(name) is not held or not held.lazy_begin:
                del flagged[name]
            elif (
                held.used_ms > before_ms
                or held.open is not None
                or held.busy
                or self._ids.may_have_lost(held)
            ):
                flagged.move_to_end(name)
            else:
                del flagged[name]
                held.lazy_begin = False
                ops += self._ids.record_ops(held)
        if ops:
            self._store.apply(ops)
        return len(ops) == IDS_PER_STEP
