"""Whether a node that has just started knows what was committed of the metadata before it came.

    this node               leader of the metadata
    current?          ->    confirms that it leads
                      <-    current  index            what is committed, at least

Its own log does not say how far it is committed, and heartbeats say it no further than the leader knows this node to
have it. Until it is current, others answer for it: a topic that it does not know yet may be years old.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from broker.metadata.cluster_view import NOBODY
from storage.io.clock import Periodic, Scheduler

ASK_MS: Final = 50


class CatchUpBarrier:
    """`leader()` may be NOBODY; `applied()` is the index up to which this node has applied; `confirm(done)` calls back
    with None where this node leads, and with an error otherwise; `committed()` is how far then. Asks as soon as it is
    made, until it is closed."""

    def __init__(
        self,
        node_id: int,
        scheduler: Scheduler,
        *,
        leader: Callable[[], int],
        applied: Callable[[], int],
        committed: Callable[[], int],
        confirm: Callable[[Callable[[Exception | None], None]], None],
        say: Callable[[int, list[Any]], None],
        on_current: Callable[[], None],
    ) -> None:
        self.is_current = False
        self._node_id = node_id
        self._leader = leader
        self._applied = applied
        self._committed = committed
        self._confirm = confirm
        self._say = say
        self._on_current = on_current
        self._wanted: int | None = None
        self._asking = Periodic(scheduler, ASK_MS, self._ask)

    def close(self) -> None:
        self._asking.close()

    def _ask(self) -> None:
        leader = self._leader()
        if self._wanted is not None:
            self._look()
        elif leader == self._node_id:
            self._confirm(self._confirmed_here)
        elif leader != NOBODY:
            self._say(leader, ["current?"])

    def asked(self, peer: int) -> None:
        def confirmed(error: Exception | None) -> None:
            if error is None:
                self._say(peer, ["current", self._committed()])

        self._confirm(confirmed)

    def heard(self, index: int) -> None:
        self._wanted = index
        self._look()

    def _confirmed_here(self, error: Exception | None) -> None:
        if error is None:
            self.heard(self._committed())

    def _look(self) -> None:
        if not self.is_current and self._wanted is not None and self._applied() >= self._wanted:
            self.is_current = True
            self._asking.close()
            self._on_current()
