"""Starts the coordinator shards of the ranges that this node leads, and ends them when it is deposed."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from broker.coordinator.journal import Confirmation
from broker.coordinator.range_term import RangeTerm, ShardHost
from broker.coordinator.shard import CoordinatorShard
from broker.coordinator.trimming import drop_old_segments
from broker.metadata.shards import shard_of
from broker.replicas.hosted import HostedReplica
from broker.replicas.manager import ReplicaManager
from broker.replicas.view import RangesView
from raftish.tasks import completion
from storage.io.clock import Scheduler, Timer
from txn.coordinator.coordinator import Coordinator
from wire.errors import ErrorCode, KafkaError

LOAD_WAIT_MS: Final = 2_000
"""How long a request waits for its shard to be loaded."""

Found = Callable[[CoordinatorShard | ErrorCode], None]


class ShardManager:
    """The coordinator shards of one node. Iterating yields those that serve.

    Attributes:
        on_ended: Called with the numbers of the shards that stop serving, before their stores report any error.
    """

    def __init__(
        self, scheduler: Scheduler, replica_manager: ReplicaManager, view: RangesView, host: ShardHost
    ) -> None:
        self.on_ended: Callable[[range], None] = lambda _: None
        self._scheduler = scheduler
        self._replica_manager = replica_manager
        self._view = view
        self._host = host
        self._shards: dict[int, CoordinatorShard] = {}
        self._terms: dict[int, RangeTerm] = {}
        """By Raft group."""
        self._term_of: dict[int, RangeTerm] = {}
        """By shard."""
        self._waiting: dict[int, dict[Timer, Found]] = {}
        self._is_closed = False

    # Finding shards.

    def __iter__(self) -> Iterator[CoordinatorShard]:
        return iter(list(self._shards.values()))

    def coordinators(self) -> list[Coordinator]:
        """Return the transaction coordinator of each range that serves. The shards of a range share it."""
        return [term.coordinator for term in self._terms.values() if term.is_serving]

    def get(self, number: int) -> CoordinatorShard | None:
        """Return a shard that serves here and is in use."""
        return self._shards.get(number)

    def number_of(self, key: str) -> int:
        """Return the shard of a transactional id, sink or consumer group, or -1 until this node knows the shards."""
        count = self._view.shard_count
        return shard_of(key, count) if count else -1

    def find(self, number: int) -> CoordinatorShard | ErrorCode:
        """Return a shard that serves here, NOT_COORDINATOR, or COORDINATOR_LOAD_IN_PROGRESS.

        If this node leads the shard and its range has no records yet, this call starts the load.
        """
        shard = self._shards.get(number)
        if shard is not None:
            return shard
        term = self._term_of.get(number)
        if term is None:
            return ErrorCode.not_coordinator
        if term.is_serving:
            shard = self._shards[number] = term.shard(number)
            return shard
        term.start_loading()
        return ErrorCode.coordinator_load_in_progress

    def when_found(self, number: int, done: Found) -> None:
        """Call `done` with the result of `find`: at once, or after waiting up to `LOAD_WAIT_MS` for the load."""
        found = self.find(number)
        if found is not ErrorCode.coordinator_load_in_progress:
            done(found)
            return
        waiting = self._waiting.setdefault(number, {})
        timer: Timer = self._scheduler.call_later(LOAD_WAIT_MS, lambda: waiting.pop(timer)(found))
        waiting[timer] = done

    def _notify(self, number: int) -> None:
        for timer, done in self._waiting.pop(number, {}).items():
            timer.cancel()
            self._scheduler.call_soon(self.when_found, number, done)

    @property
    def is_loading(self) -> bool:
        """Whether this node leads a shard that does not serve yet although it has records or was asked for."""
        return any(term.is_loading for term in self._terms.values())

    @property
    def has_loaded_readable(self) -> bool:
        """Like `not is_loading`, but without the shards whose logs cannot be read."""
        return all(term.is_unreadable or not term.is_loading for term in self._terms.values())

    @property
    def all_have_leaders(self) -> bool:
        """Whether this node leads each shard, or knows another node that does and is up."""
        view = self._view
        absent = {None, view.node_id, *view.down_nodes()}
        count = view.shard_count
        return count > 0 and all(
            self.leads(number) or view.shard_leader(number) not in absent for number in range(count)
        )

    def leads(self, number: int) -> bool:
        """Whether this node believes that it leads the shard, which may be unused or still loading."""
        return number in self._term_of

    def begin_confirmation(self, number: int) -> Confirmation:
        """`RangeJournal.begin_confirmation` of a shard that serves here."""
        journal = self._term_of[number].journal
        assert journal is not None
        return journal.begin_confirmation()

    # Events from the node.

    def reconfigure(self) -> None:
        """Apply this node's changed settings."""
        for shard in self:
            shard.reconfigure()

    def forget_topic(self, name: str) -> None:
        """Remove the partitions of a deleted topic from all transactions and share groups."""
        for coordinator in self.coordinators():
            coordinator.forget_topic(name)
        for shard in self:
            if shard.queues.groups:
                shard.scheduler.call_soon(shard.queues.forget_deleted_topics)

    def apply_truncations(self) -> None:
        """Make all share groups forget the records that a topic has lost."""
        for shard in self:
            shard.queues.apply_truncations()

    # Events from the replicas. They ignore ranges that hold no shards.

    def leader_changed(self, group: int) -> None:
        """The range's leader or term has changed, or a split has ended its log."""
        hosted = self._replica_manager.hosted.get(group)
        if hosted is None or not hosted.record.holds_shards:
            return
        range_ = hosted.range if self._replica_manager.leads(hosted) else None
        leads = range_ is not None and not range_.replica.is_retired and not self._is_closed
        term = self._terms.get(group)
        if term is not None and leads and term.is_current:
            return
        self._end(group)
        if range_ is None or not leads:
            return
        record = hosted.record
        for other, before in list(self._terms.items()):
            if before.numbers[0] <= record.last and record.first <= before.numbers[-1]:
                self._end(other)
        term = self._terms[group] = RangeTerm(
            self._scheduler,
            range_,
            range(record.first, record.last + 1),
            self._host,
            self._on_serving,
            self._step_down,
        )
        self._term_of |= dict.fromkeys(term.numbers, term)

    def opened(self, group: int) -> None:
        drop_old_segments(partial(self._shard_range, group))

    def _shard_range(self, group: int) -> HostedReplica | None:
        hosted = self._replica_manager.hosted.get(group)
        return hosted if hosted is not None and hosted.record.holds_shards and not self._is_closed else None

    def sealed(self, group: int) -> None:
        self._scheduler.call_soon(self._trim, group)

    def _trim(self, group: int) -> None:
        self.opened(group)
        term = self._terms.get(group)
        if term is not None and term.trimmer is not None:
            term.trimmer.sealed()

    def _on_serving(self, term: RangeTerm) -> None:
        self._shards |= term.shards
        for shard in term.shards.values():
            shard.reconfigure()  # the settings may have changed during the load
            shard.queues.start()
        for number in term.numbers:
            self._notify(number)

    def _step_down(self, term: RangeTerm) -> None:
        """Give up a range that has lost a record or needs new txn_seqs. Its shards are loaded again in a later term."""
        if self._terms.get(term.group.number) is term:
            self._end(term.group.number)
            term.group.step_down(term.term)

    def _end(self, group: int) -> None:
        term = self._terms.pop(group, None)
        if term is None:
            return
        for number in term.numbers:
            del self._term_of[number]
            self._shards.pop(number, None)
            self._notify(number)
        self.on_ended(term.numbers)
        term.end()

    # Stopping.

    def flush(self) -> None:
        """Commit the batches that no request waits for, so that the next leader need not redo their work."""
        for term in self._terms.values():
            if term.journal is not None:
                term.journal.flush_now()
                term.journal.step()

    async def write_out(self) -> None:
        """Return when all batches are in this node's logs, where closing the replicas flushes them."""
        self.flush()
        for term in list(self._terms.values()):
            with contextlib.suppress(KafkaError):  # the term has ended
                await completion(term.replica.when_written)

    def close(self) -> None:
        self._is_closed = True
        for group in list(self._terms):
            self._end(group)
