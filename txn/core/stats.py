"""Counters and recent outcomes of a node's transaction coordinators, for metrics and the console.

Nothing here influences a decision. One instance lives as long as the process, so the counters keep growing when the
node loses and regains shards.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from storage.io.histogram import Histogram, stopwatch
from txn.transaction import AbortCause, Transaction

RECENT_COMMITS: Final = 1_000
RECENT_ABORTS: Final = 200
"""Aborts are kept apart, so that a stream of commits does not push them out of the timeline."""

Outcome = tuple[str, int, int, int, int, AbortCause | None]
"""(transactional id, producer id, start in ms, end in ms, partitions written, abort cause or None)"""


class TransactionStats:
    """What the node's coordinators have done since the process started."""

    def __init__(self) -> None:
        self.commits = 0
        self.aborts = dict.fromkeys(AbortCause, 0)
        self.operation_records = 0
        """Offsets that transactions have recorded in the shards of consumer groups."""
        self.header_writes = 0
        """Transitions of header records to PREPARING or ABORTED."""
        self.commit_latency = Histogram()
        self.index_query_latency = Histogram()
        self.recent_commits: deque[Outcome] = deque(maxlen=RECENT_COMMITS)
        self.recent_aborts: deque[Outcome] = deque(maxlen=RECENT_ABORTS)

    def committed(self, transactions: list[Transaction], now_ms: int) -> None:
        """Count commits that have become visible to readers."""
        self.commits += len(transactions)
        now_s = stopwatch()
        for one in transactions:
            self.recent_commits.append(
                (one.transactional_id, one.key[0], one.created_ms, now_ms, len(one.partitions), None)
            )
            if not one.is_inherited and one.membership is None:
                self.commit_latency.observe(now_s - one.commit_began_s)

    def aborted(self, one: Transaction, now_ms: int) -> None:
        """Count an abort, unless an earlier coordinator decided it."""
        if one.abort_cause is not None:
            self.aborts[one.abort_cause] += 1
            self.recent_aborts.append(
                (
                    one.transactional_id,
                    one.key[0],
                    one.created_ms,
                    now_ms,
                    len(one.partitions),
                    one.abort_cause,
                )
            )
