"""The pace of resolution, and the deletion of resolved transactions. See docs/design.md, "Resolution"."""

from __future__ import annotations

from txn import keys
from txn.store import Delete, Op

PASS_DELAY_MS = 250
BATCH_OPS = 2_000


def deletions(key: keys.TxnKey, op_count: int) -> list[Op]:
    """Return the operations that delete a transaction's header and op records."""
    return [Delete(keys.txn(key)), *[Delete(keys.txn_op(key, number)) for number in range(op_count)]]
