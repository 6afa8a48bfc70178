"""The reconciliation loop of placement: periodically asks `placement.decide` for moves and starts them.

Each pass starts from the current state, so a new controller needs nothing from the old one. A move that has had no
effect is ordered again after `order_timeout_ms`. Repeating a move is harmless, because a leader refuses one that is
done or obsolete.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final, Protocol

from broker.metadata.node_registry import NodeRecord, views
from broker.metadata.placement import Move, NodeView, Plan, Policy, RangeView, decide
from storage.io.clock import Periodic, Scheduler

log = logging.getLogger("sealog")

END_OF_TIME_MS: Final = 1 << 62
"""A time at which every cooldown is over."""
PASS_COST_FACTOR: Final = 10
"""With very many ranges, passes are skipped so that they take at most a tenth of the time."""
MAX_PASS_INTERVAL_MS: Final = 5_000


class PlacementContext(Protocol):
    """What the driver needs from its node. No method blocks."""

    def nodes(self) -> Mapping[int, NodeRecord]: ...

    def down_nodes(self) -> Collection[int]: ...

    def when_ready(self, then: Callable[[], None]) -> None:
        """Call `then`, now or later, when `ranges` has little work to do."""
        ...

    def ranges(self) -> Sequence[RangeView]:
        """Return all Raft groups. If it is the object that was returned last time, nothing may have changed in it."""
        ...

    def order(self, move: Move) -> None:
        """Start a move. If it is lost or refused, a later pass finds it undone."""
        ...


class PlacementDriver:
    """Periodically asks the placement rules for moves, and starts them.

    `policy` is called in each pass, because settings can change.
    """

    def __init__(
        self,
        context: PlacementContext,
        scheduler: Scheduler,
        policy: Callable[[], Policy],
        *,
        interval_ms: int = 1_000,
        order_timeout_ms: int = 10_000,
    ) -> None:
        self._context = context
        self._scheduler = scheduler
        self._policy = policy
        self._order_timeout_ms = order_timeout_ms
        self._ordered: dict[Move, int] = {}
        """The monotonic time at which each pending move was ordered."""
        self._were_down: set[int] = set()
        self._back_ms: dict[int, int] = {}
        """The wall-clock time at which each node came back up."""
        self._settled_ranges: Sequence[RangeView] | None = None
        self._settled_inputs: tuple[list[NodeView], Policy] | None = None
        """With `_settled_ranges`: the last state that needs no move, now or after any cooldown."""
        self._next_pass_ms = 0
        Periodic(scheduler, interval_ms, lambda: context.when_ready(self._tick))
        self.plan = Plan()
        """The plan of the last pass, for operators."""

    def _tick(self) -> None:
        began_ms = self._scheduler.monotonic_ms()
        if began_ms >= self._next_pass_ms:
            self.reconcile()
            cost_ms = self._scheduler.monotonic_ms() - began_ms
            self._next_pass_ms = began_ms + min(cost_ms * PASS_COST_FACTOR, MAX_PASS_INTERVAL_MS)

    def reconcile(self) -> None:
        """Run one pass. May also be called when something has changed."""
        nodes, ranges = self._context.nodes(), self._context.ranges()
        node_views, policy = self._views(nodes), self._policy()
        if ranges is self._settled_ranges and (node_views, policy) == self._settled_inputs:
            plan = self.plan
        else:
            plan = self._decide(node_views, ranges, policy)
        if plan.moves and plan.moves != self.plan.moves:
            for move in plan.moves:
                log.info("placement: %s", move)
        self.plan = plan
        self._carry_out(plan)

    def _decide(self, nodes: list[NodeView], ranges: Sequence[RangeView], policy: Policy) -> Plan:
        plan = decide(nodes, ranges, policy, self._scheduler.now_ms())
        is_settled = not plan.moves and not decide(nodes, ranges, policy, END_OF_TIME_MS).moves
        self._settled_ranges, self._settled_inputs = (ranges if is_settled else None), (nodes, policy)
        return plan

    def _carry_out(self, plan: Plan) -> None:
        now_ms = self._scheduler.monotonic_ms()
        self._ordered = {
            move: at_ms
            for move, at_ms in self._ordered.items()
            if move in plan.moves and now_ms - at_ms < self._order_timeout_ms
        }
        for move in plan.moves:
            if move not in self._ordered:
                self._ordered[move] = now_ms
                self._context.order(move)

    def _views(self, nodes: Mapping[int, NodeRecord]) -> list[NodeView]:
        """Return the node views. A node that came back starts its cooldown again before it gets leaderships."""
        away = set(self._context.down_nodes())
        now_ms = self._scheduler.now_ms()
        self._back_ms |= dict.fromkeys(self._were_down - away, now_ms)
        self._were_down = away
        return [
            replace(view, since_ms=max(view.since_ms, self._back_ms.get(view.id, 0)))
            for view in views(nodes, away)
        ]
