"""Gives requests access to the coordinator shards of this node.

A request for a shard that another node leads gets NOT_COORDINATOR, as in Kafka. It is never forwarded: the client would
stay with the wrong node, and a delayed copy of an EndTxn of transactions v1 could end the producer's next transaction.

A response from a shard waits until the node has confirmed that it leads the shard (C5). A deposed shard closes the
connections that wait for it instead of returning an error, because its records may still commit (C2).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from broker.api.waits import next_change, pause
from broker.coordinator.manager import LOAD_WAIT_MS, ShardManager
from broker.coordinator.shard import CoordinatorShard
from broker.net.call import Call, OpenCalls, Steps
from broker.replicas.view import RangesView
from storage.io.clock import Scheduler
from wire.errors import ErrorCode

Refuse = Callable[[Call, Any, ErrorCode], None]


class ShardKey(NamedTuple):
    """How to route a request that belongs to one shard."""

    of: Callable[[Any], str]
    """Returns the request's transactional id, sink or consumer group."""
    refuse: Refuse
    """Answers the request with an error code."""
    confirms_leadership: bool = False
    """Whether the handler answers only after a commit or a barrier of the journal, so that none has to follow."""


def refuse_with(**fields: Any) -> Refuse:
    """Refuse with a top-level error code and these fields."""
    return lambda call, request, code: call.answer(error_code=code, **fields)


class ShardCalls:
    """The calls that use the shards of `manager`."""

    def __init__(self, scheduler: Scheduler, manager: ShardManager, view: RangesView) -> None:
        self._view = view
        self.manager = manager
        self._scheduler = scheduler
        self._calls: defaultdict[int, OpenCalls] = defaultdict(OpenCalls)
        manager.on_ended = self._disconnect

    def route(
        self, handler: Callable[[CoordinatorShard, Call, Any], None], key: ShardKey
    ) -> Callable[[Any, Call, Any], None]:
        """Return a handler that calls `handler` with the request's shard."""
        manager = self.manager

        def handle(node: Any, call: Call, request: Any) -> None:
            number = manager.number_of(key.of(request))
            shard = manager.get(number)
            if shard is None or shard.coordinator.journal.is_stalled:
                call.run(handle_later(call, request, number))
                return
            if not key.confirms_leadership:
                call.confirm_before_answer(manager.begin_confirmation(number))
            handler(shard, call, request)
            if not call.answered:
                self._calls[number].add(call)

        def handle_later(call: Call, request: Any, number: int) -> Steps[None]:
            found = yield from self.enter(call, number)
            if isinstance(found, ErrorCode):
                key.refuse(call, request, found)
            else:
                handler(found, call, request)

        return handle

    def enter(self, call: Call, number: int) -> Steps[CoordinatorShard | ErrorCode]:
        """Return a shard for the use of `call`, or NOT_COORDINATOR or COORDINATOR_LOAD_IN_PROGRESS.

        Waits briefly for a load, and for as long as the shard takes no writes. One call may enter many shards.
        """
        while True:
            found = self.manager.find(number)
            if found is ErrorCode.coordinator_load_in_progress:
                yield lambda resume: self.manager.when_found(number, lambda _: resume())
                found = self.manager.find(number)
            if isinstance(found, ErrorCode):
                return found
            if found.is_active_leader:
                break
            yield pause(self._scheduler)
        if call not in self._calls[number]:
            call.confirm_before_answer(self.manager.begin_confirmation(number))
            self._calls[number].add(call)
        return found

    def enter_each(self, call: Call, keys: Iterable[str]) -> Steps[dict[str, CoordinatorShard | ErrorCode]]:
        """Like `enter`, for the shard of each transactional id or consumer group. The loads share one wait."""
        manager = self.manager
        numbers = {}
        for key in keys:
            numbers[key] = manager.number_of(key)
            yield 3
        found = {number: manager.find(number) for number in dict.fromkeys(numbers.values())}
        may_wait = True
        for number in found:
            if may_wait or isinstance(manager.find(number), CoordinatorShard):
                found[number] = yield from self.enter(call, number)
                may_wait = may_wait and found[number] is not ErrorCode.coordinator_load_in_progress
            else:
                found[number] = manager.find(number)  # it may have stopped serving during the wait
        return {key: found[number] for key, number in numbers.items()}

    # fault point: shard-calls.enter-all
    def enter_all(self, call: Call) -> Steps[list[CoordinatorShard] | None]:
        """Return all shards of this node for a listing, or None while any shard of the cluster does not serve.

        Clients ask every broker and join the lists, so they would not notice a shard that none of them has.
        """
        manager = self.manager
        deadline_ms = self._scheduler.monotonic_ms() + LOAD_WAIT_MS
        while manager.is_loading and self._scheduler.monotonic_ms() < deadline_ms:
            yield next_change(self._scheduler, self._view, deadline_ms)
        if manager.is_loading or not manager.all_have_leaders:
            return None
        shards = list(manager)
        for shard in shards:
            call.confirm_before_answer(manager.begin_confirmation(shard.number))
            self._calls[shard.number].add(call)
        return shards

    def _disconnect(self, numbers: range) -> None:
        for number in numbers:
            self._calls[number].disconnect(f"this node no longer leads coordinator shard {number}")
