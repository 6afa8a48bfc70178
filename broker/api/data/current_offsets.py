"""Runs the read barrier of a cluster for Fetch and ListOffsets. See docs/design.md, "Reads on a cluster"."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial

from broker.api.context import ReadBarrier, ReadBarrierDone
from broker.metadata.cluster_view import ClusterView
from broker.net.call import Steps
from txn.keys import TxnKey
from txn.participant.partition import Partition

_PARTITION_COST_US = 3


class CurrentOffsets:
    """The partitions whose offsets reflect everything that finished before one request began.

    Args:
        view: Only partitions that this node leads, and has committed in its term for, can be current.
    """

    __slots__ = ("_barrier", "_logs", "_view")

    def __init__(self, barrier: ReadBarrier, view: ClusterView) -> None:
        self._barrier = barrier
        self._view = view
        self._logs: dict[Partition, object] = {}

    def __contains__(self, partition: Partition) -> bool:
        # A split or merge gives the partition another log, and rebuilds its transactions from the local metadata.
        return self._logs.get(partition) is partition.log

    def for_fetch(self, partitions: Iterable[Partition]) -> Steps[None]:
        """Wait until no finished transaction holds back these partitions, or the wait expires."""
        transactions: dict[Partition, list[TxnKey]] = {}
        for partition in partitions:
            if self._add(partition) and (closed := self._barrier.closed_transactions(partition)):
                transactions[partition] = closed
            yield _PARTITION_COST_US + 2 * partition.transactions.open_count
        if transactions:
            yield from self._wait(self._barrier.before_fetch, transactions)

    def for_list_offsets(self, *, stable: Iterable[Partition], starts: Iterable[Partition]) -> Steps[None]:
        """Wait until the last stable offsets of `stable` and the log starts of `starts` are current.

        Unlike a Fetch, this also asks about transactions that may still write here. An earlier leader may have reported
        an offset beyond one whose abort has yet to arrive.
        """
        transactions: dict[Partition, list[TxnKey]] = {}
        for partition in starts:
            if self._add(partition):
                transactions[partition] = []
            yield _PARTITION_COST_US
        for partition in stable:
            if self._add(partition) and partition.transactions.open_count:
                transactions[partition] = [key for key, _ in partition.transactions.open_transactions()]
            yield _PARTITION_COST_US + partition.transactions.open_count
        if transactions:
            yield from self._wait(self._barrier.before_list_offsets, transactions)

    def _add(self, partition: Partition) -> bool:
        is_led = self._view.leads(partition) and self._view.has_committed_in_term(partition)
        if is_led:
            self._logs[partition] = partition.log
        return is_led

    def _wait(
        self,
        wait: Callable[[Iterable[TxnKey], ReadBarrierDone], None],
        transactions: dict[Partition, list[TxnKey]],
    ) -> Steps[None]:
        def done(resume: Callable[[], None], in_doubt: Collection[TxnKey], log_starts_in_doubt: bool) -> None:
            for partition, keys in transactions.items():
                if log_starts_in_doubt or any(key in in_doubt for key in keys):
                    del self._logs[partition]
            resume()

        yield lambda resume: wait(
            {key for keys in transactions.values() for key in keys}, partial(done, resume)
        )
