"""Runs the read barrier for Fetch and ListOffsets. See docs/design.md, "Reads"."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial

from broker.net.call import Steps
from broker.replicas.transactions.read_barrier import Done, ReadBarrier, Transactions, prepared_transactions
from broker.replicas.view import RangesView
from txn.keys import TxnKey
from txn.participant.partition import Partition

_PARTITION_COST_US = 3


class CurrentOffsets:
    """The partitions whose offsets reflect everything that finished before one request began.

    Args:
        view: Only partitions that this node leads, and has committed in its term for, can be current.
    """

    __slots__ = ("_barrier", "_in_doubt", "_logs", "_view")

    def __init__(self, barrier: ReadBarrier, view: RangesView) -> None:
        self._barrier = barrier
        self._view = view
        self._logs: dict[Partition, object] = {}
        self._in_doubt: set[Partition] = set()

    def __contains__(self, partition: Partition) -> bool:
        # A split or merge gives the partition another log, which has yet to learn of commits shown from memory.
        return self._logs.get(partition) is partition.log

    def is_in_doubt(self, partition: Partition) -> bool:
        """Return whether the wait for the partition expired. Any other that is not current has a new log or leader."""
        return partition in self._in_doubt

    def for_fetch(self, partitions: Iterable[Partition]) -> Steps[None]:
        """Wait until no finished transaction holds back these partitions, or the wait expires."""
        transactions: dict[Partition, list[TxnKey]] = {}
        for partition in partitions:
            if self._add(partition) and (prepared := prepared_transactions(partition)):
                transactions[partition] = prepared
            yield _PARTITION_COST_US + 2 * partition.transactions.open_count
        if transactions:
            yield from self._wait(self._barrier.before_fetch, transactions)

    def for_list_offsets(self, *, stable: Iterable[Partition], starts: Iterable[Partition]) -> Steps[None]:
        """Wait until the last stable offsets of `stable` and the log starts of `starts` are current."""
        transactions: dict[Partition, list[TxnKey]] = {}
        for partition in starts:
            if self._add(partition):
                transactions[partition] = []
            yield _PARTITION_COST_US
        for partition in stable:
            if self._add(partition) and partition.transactions.open_count:
                transactions[partition] = prepared_transactions(partition)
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
        wait: Callable[[Transactions, Done], None],
        transactions: dict[Partition, list[TxnKey]],
    ) -> Steps[None]:
        def done(resume: Callable[[], None], in_doubt: Collection[TxnKey], log_starts_in_doubt: bool) -> None:
            for partition, keys in transactions.items():
                if log_starts_in_doubt or any(key in in_doubt for key in keys):
                    del self._logs[partition]
                    self._in_doubt.add(partition)
            resume()

        yield lambda resume: wait(transactions, partial(done, resume))
