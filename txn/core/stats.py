"""Counters and recent outcomes of a node's transaction coordinators, for metrics and the console.

Nothing here influences a decision. One instance lives as long as the process, so the counters keep growing when the
node loses and regains shards.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from storage.io.histogram import Histogram
from txn.transaction import AbortCause, State, Transaction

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
        """Attempts, including `failed_header_writes`."""
        self.failed_header_writes = 0
        self.commit_latency = Histogram()
        self.index_query_latency = Histogram()
        self.recent_commits: deque[Outcome] = deque(maxlen=RECENT_COMMITS)
        self.recent_aborts: deque[Outcome] = deque(maxlen=RECENT_ABORTS)

    def finished(self, transaction: Transaction) -> None:
        """Count a transaction whose outcome has become visible to readers."""
        if transaction.state is State.COMMITTED:
            self.commits += 1
            recent, cause = self.recent_commits, None
        else:
            recent, cause = self.recent_aborts, transaction.abort_cause
            self.aborts[cause] += 1
        recent.append(
            (
                transaction.transactional_id,
                transaction.producer_id,
                transaction.created_ms,
                transaction.finalized_ms,
                len(transaction.partitions),
                cause,
            )
        )
