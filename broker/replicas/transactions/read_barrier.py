"""Brings a range leader's last stable offsets and log starts up to date for a read.

Outcomes and log starts reach a leader asynchronously, so a client may know of a commit that the leader does not. Before
it answers, the leader asks the coordinator which of the transactions in question are still undecided. It waits for the
outcomes of the others, which are on their way. See docs/design.md, "Reads on a cluster".
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

from broker.peers.transactions import ReadBarrierRequest, ReadBarrierResponse
from broker.replicas.leader_client import FAILOVER_RETRY
from broker.replicas.transactions.outcomes import Outcomes
from broker.replicas.transactions.verification import WriteVerifier
from raftish.net.rpc import RpcEndpoint
from storage.io.clock import Scheduler, Timer
from txn.keys import TxnKey
from txn.participant.partition import Partition
from txn.store import MetaStore

FETCH_WAIT_MS: Final = 500
"""Short, because the Fetch may have records to deliver from other partitions."""
LIST_OFFSETS_WAIT_MS: Final = 5_000
"""Long enough for the election of a new coordinator."""

Done = Callable[[Collection[TxnKey], bool], None]
"""Gets the transactions that are still in doubt, and whether the log starts are."""


@dataclass(slots=True, eq=False)
class _Read:
    """A waiting request."""

    in_doubt: set[TxnKey]
    awaits_log_starts: bool
    done: Done
    timer: Timer | None = None


class ReadBarrier:
    """Implements `broker.api.context.ReadBarrier`. All reads of a node share one request in flight.

    Args:
        coordinator: Returns the coordinator's node id, or None while none is known.
        metadata: Returns this node's copy of the metadata store.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        outcomes: Outcomes,
        verifier: WriteVerifier,
        coordinator: Callable[[], int | None],
        metadata: Callable[[], MetaStore],
    ) -> None:
        self._scheduler = scheduler
        self._rpc = rpc
        self._outcomes = outcomes
        self._verifier = verifier
        self._coordinator = coordinator
        self._metadata = metadata
        self._reads: dict[_Read, bool] = {}
        """The waiting reads, and whether a request was sent for each."""
        self._overdue: set[TxnKey] = set()
        """Transactions for which a read has waited in vain. Fetches skip the wait until the coordinator has news."""
        self._cancel_call: Callable[[], None] | None = None

    def closed_transactions(self, partition: Partition) -> list[TxnKey]:
        """Return the partition's undecided transactions that may have committed.

        One that may still write here has not: the coordinator closes it at every leader before it commits.
        """
        return [
            key
            for key, _ in partition.transactions.open_transactions()
            if not self._verifier.is_open_here(key, partition)
        ]

    def before_fetch(self, transactions: Iterable[TxnKey], done: Done) -> None:
        """Call `done`, possibly at once, when these transactions are not in doubt or the wait has expired."""
        undecided = set(filter(self._outcomes.is_undecided, transactions))
        overdue = undecided & self._overdue

        def waited(in_doubt: Collection[TxnKey], _: bool) -> None:
            done(overdue.union(in_doubt), False)

        self._wait(_Read(undecided - overdue, False, waited), FETCH_WAIT_MS)

    def before_list_offsets(self, transactions: Iterable[TxnKey], done: Done) -> None:
        """As `before_fetch`, but also wait for all log starts that are committed in the metadata."""
        undecided = set(filter(self._outcomes.is_undecided, transactions))
        self._wait(_Read(undecided, True, done), LIST_OFFSETS_WAIT_MS)

    def decided(self, key: TxnKey) -> None:
        """This node has applied the transaction's outcome."""
        self._overdue.discard(key)
        for read in [one for one in self._reads if key in one.in_doubt]:
            read.in_doubt.remove(key)
            self._finish_if_ready(read)

    def close(self) -> None:
        if self._cancel_call is not None:
            self._cancel_call()
        for read in list(self._reads):
            self._finish(read)
        self._overdue.clear()

    # fault point: read-barrier.wait
    def _wait(self, read: _Read, wait_ms: int) -> None:
        self._reads[read] = False
        self._finish_if_ready(read)
        if read in self._reads:
            read.timer = self._scheduler.call_later(wait_ms, self._expire, read)
        if self._cancel_call is None and (read in self._reads or self._overdue):
            self._ask()

    def _ask(self) -> None:
        """Ask on behalf of the reads that have arrived so far. The response may be too old for later ones."""
        reads = [read for read, is_asked in self._reads.items() if not is_asked]
        self._reads.update(dict.fromkeys(reads, True))
        self._overdue = set(filter(self._outcomes.is_undecided, self._overdue))
        request = ReadBarrierRequest(sorted(self._overdue.union(*(read.in_doubt for read in reads))))
        self._cancel_call = self._rpc.start_call(
            lambda: request, partial(self._on_response, reads), target=self._coordinator, retry=FAILOVER_RETRY
        )

    # fault point: read-barrier.response
    def _on_response(self, reads: list[_Read], response: ReadBarrierResponse | None) -> None:
        assert response is not None, "the call is retried without limit"
        self._cancel_call = None
        undecided = set(response.undecided)
        self._overdue -= undecided
        for read in reads:
            read.in_doubt = read.in_doubt - undecided
            self._finish_if_ready(read)
        if any(read.awaits_log_starts for read in reads):
            self._metadata().when_durable(response.log_starts_lsn, partial(self._on_log_starts, reads))
        if self._cancel_call is None and not all(self._reads.values()):
            self._ask()

    def _on_log_starts(self, reads: list[_Read], error: Exception | None) -> None:
        for read in reads:
            read.awaits_log_starts = read.awaits_log_starts and error is not None
            self._finish_if_ready(read)

    def _expire(self, read: _Read) -> None:
        self._overdue |= read.in_doubt
        self._finish(read)

    def _finish_if_ready(self, read: _Read) -> None:
        if read in self._reads and not read.in_doubt and not read.awaits_log_starts:
            self._finish(read)

    def _finish(self, read: _Read) -> None:
        del self._reads[read]
        if read.timer is not None:
            read.timer.cancel()
        read.done(read.in_doubt, read.awaits_log_starts)
