"""Pauses the commits of all coordinator shards at one instant, to learn which transactions have committed (N2).

`ClusterPauses` runs on the controller, and `ShardPauses` on every node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from broker.coordinator.manager import ShardManager
from broker.coordinator.shard import CoordinatorShard
from broker.peers.snapshots import CaptureRequest, Cut, Paused, PauseRequest, ResumeRequest
from broker.peers.transactions import Ack
from broker.snapshots.calls import ControllerTerm, random_id, serve, unavailable
from raftish.net.rpc import Retry, RpcEndpoint
from raftish.tasks import Future, TaskScope, completion, gather, sleep
from storage.io.clock import Scheduler, Timer
from txn.coordinator.coordinator import Coordinator
from txn.multi_producer.state import GroupState
from txn.records import State
from wire.errors import KafkaError

MAX_PAUSE_MS: Final = 500
"""A node resumes its shards by itself after this time, and the attempt fails."""
LONG_PAUSE_MS: Final = 2_000
"""The same for a backup's later attempts. A cluster that is too slow for `MAX_PAUSE_MS` would never be backed up."""
REST_FACTOR: Final = 9
"""A pause is followed by this many times its length without one, so commits wait for at most a tenth of the time."""

Charge = Callable[[float], None] | None
"""Gets the milliseconds of a pause that a caller is accountable for."""


def _limit_ms(*, is_long: bool) -> int:
    return LONG_PAUSE_MS if is_long else MAX_PAUSE_MS


def _joined(cuts: Iterable[Cut]) -> Cut:
    joined = Cut({}, set(), set(), set())
    for cut in cuts:
        joined.next_seqs.update(cut.next_seqs)
        joined.committed.update(cut.committed)
        joined.in_doubt.update(cut.in_doubt)
        joined.uncommitted.update(cut.uncommitted)
    return joined


@dataclass(slots=True)
class _Waiter:
    shards: dict[int, list[int]]
    captures: int | None
    charge: Charge
    is_long: bool
    cut: Future[Cut] = field(default_factory=Future)


class ClusterPauses:
    """Runs one pause at a time. All snapshots that wait when it begins share it."""

    def __init__(self, term: ControllerTerm) -> None:
        self._term = term
        self._waiting: list[_Waiter] = []
        self._is_running = False

    def cut(
        self, shards: dict[int, list[int]], captures: int | None, charge: Charge, *, is_long: bool
    ) -> Future[Cut]:
        """Return the cut of a pause that begins after this call. The future fails with KafkaError.

        Args:
            shards: All shards, by the node that has confirmed that it serves them.
            captures: The id of the snapshot, if it wants consumer offsets.
            is_long: The pause may take `LONG_PAUSE_MS`.
        """
        waiter = _Waiter(shards, captures, charge, is_long)
        self._waiting.append(waiter)
        if not self._is_running:
            self._term.scheduler.spawn(self._run())
        return waiter.cut

    async def _run(self) -> None:
        scheduler = self._term.scheduler
        self._is_running = True
        while self._waiting:
            waiters, self._waiting = self._waiting, []
            shards, began_ms = waiters[-1].shards, scheduler.monotonic_ms()
            captures = [one.captures for one in waiters if one.captures is not None and one.shards == shards]
            is_long = any(one.is_long for one in waiters)
            result: Cut | KafkaError
            try:
                result = await self._pause(shards, captures, is_long=is_long)
            except KafkaError as error:
                result = error
            paused_ms = min(max(scheduler.monotonic_ms() - began_ms, 1), _limit_ms(is_long=is_long))
            for waiter in waiters:
                if waiter.charge is not None:
                    waiter.charge(paused_ms / len(waiters))
                if isinstance(result, KafkaError):
                    waiter.cut.set_exception(result)
                elif waiter.shards != shards:
                    waiter.cut.set_exception(unavailable("a coordinator shard has a new leader"))
                else:
                    waiter.cut.set_result(result)
            await sleep(scheduler, REST_FACTOR * paused_ms)
        self._is_running = False

    async def _pause(self, shards: dict[int, list[int]], captures: list[int], *, is_long: bool) -> Cut:
        term, pause = self._term, random_id(self._term.new_uuid)
        resend_ms = _limit_ms(is_long=is_long) // 4
        retry = Retry(first_ms=resend_ms, max_ms=resend_ms, max_attempts=4)
        try:
            paused: list[Paused] = await gather(
                term.ask(node, PauseRequest(pause, numbers, is_long), retry)
                for node, numbers in shards.items()
            )
            if captures:
                await gather(term.ask(node, CaptureRequest(captures), retry) for node in shards)
        except KafkaError:
            for node in shards:
                term.rpc.call(node, ResumeRequest(pause, 0), retry)
            raise
        await gather(
            term.ask(node, ResumeRequest(pause, one.token)) for node, one in zip(shards, paused, strict=True)
        )
        return _joined(one.cut for one in paused)


@dataclass(slots=True)
class _Pause:
    id: int
    shards: list[CoordinatorShard]
    response: Paused
    expiry: Timer


class ShardPauses:
    """Pauses and resumes the shards that this node leads. A new pause ends the previous one, which then fails."""

    def __init__(
        self,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        tasks: TaskScope,
        shards: ShardManager,
        new_uuid: Callable[[], UUID],
    ) -> None:
        self._scheduler = scheduler
        self._shards = shards
        self._new_uuid = new_uuid
        self._current: _Pause | None = None
        self._resumed: int | None = None
        serve(rpc, tasks, PauseRequest, self._pause)
        serve(rpc, tasks, ResumeRequest, self._resume)

    def serving(self, numbers: Iterable[int]) -> list[CoordinatorShard]:
        """Return these shards. Raises KafkaError unless all of them serve on this node."""
        shards = []
        for number in numbers:
            shard = self._shards.get(number)
            if shard is None:
                raise unavailable(f"coordinator shard {number} is loading or has a new leader")
            shards.append(shard)
        return shards

    async def _pause(self, request: PauseRequest) -> Paused:
        if request.pause == self._resumed:
            raise unavailable("the pause has ended")
        if self._current is None or self._current.id != request.pause:
            self._end()
            shards = self.serving(request.shards)
            cut = _joined(_pause(shard.coordinator) for shard in _one_per_coordinator(shards))
            expiry = self._scheduler.call_later(_limit_ms(is_long=request.is_long), self._end)
            self._current = _Pause(request.pause, shards, Paused(random_id(self._new_uuid), cut), expiry)
        return self._current.response

    async def _resume(self, request: ResumeRequest) -> Ack:
        pause, self._resumed = self._current, request.pause
        if pause is not None and pause.id == request.pause:
            self._end()
        if pause is None or pause.response.token != request.token:
            raise unavailable("the pause took more than its time limit")
        if self.serving(shard.number for shard in pause.shards) != pause.shards:
            raise unavailable("a coordinator shard was loaded again during the pause")
        # One barrier after the pause shows that no other leader has decided anything before it or during it.
        await gather(completion(shard.store.when_replicated) for shard in _one_per_coordinator(pause.shards))
        return Ack()

    def _end(self) -> None:
        pause, self._current = self._current, None
        if pause is not None:
            pause.expiry.cancel()
            for shard in _one_per_coordinator(pause.shards):
                if self._shards.get(shard.number) is shard:
                    shard.coordinator.resume()


def _pause(coordinator: Coordinator) -> Cut:
    coordinator.pause()
    cut = Cut(
        {shard: coordinator.table.next_txn_seq(shard) for shard in coordinator.shards}, set(), set(), set()
    )
    # A deciding write that is under way takes effect even during the pause.
    deciding = {
        key for one in coordinator.multi_producer if one.state is GroupState.COMMITTED for key in one.members
    }
    for transaction in coordinator.table:
        if transaction.state is State.COMMITTED:
            found = cut.committed
        elif coordinator.protocol.is_in_doubt(transaction) or (
            transaction.key in deciding and transaction.state is State.PREPARED
        ):
            found = cut.in_doubt
        else:
            found = cut.uncommitted
        found.add(transaction.key[2])
    return cut


def _one_per_coordinator(shards: list[CoordinatorShard]) -> Iterable[CoordinatorShard]:
    """The shards of a range share their transaction coordinator and their log."""
    return {shard.coordinator: shard for shard in shards}.values()
