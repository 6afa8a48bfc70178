"""Deliberately broken brokers. Run one with `python -m tests.system.crash.mutants NAME serve ...`.

A mutant is a function that patches the broker's classes in the broker's process before it starts.
"""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from tests.support.fault_points import fault_point

Mutate = Callable[[], None]


def commit_before_flush() -> None:
    """Acknowledge a commit once it has begun, before its record and its data are durable (violates T2)."""
    collect = fault_point("votes.collect").function

    def hasty(self: Any, transaction: Any, lsn: int, done: Callable[[None], None]) -> None:
        collect(self, transaction, lsn, lambda _: None)
        self._scheduler.call_soon(done, None)

    setattr(*fault_point("votes.collect"), hasty)


def votes_ignore_losses() -> None:
    """Make recovery commit every PREPARING transaction, even if its data is missing from the logs (violates T3)."""
    count = fault_point("votes.count").function

    def trusting(self: Any, vote: Any) -> None:
        count(self, replace(vote, loss_term=0))

    setattr(*fault_point("votes.count"), trusting)


MUTANTS: dict[str, Mutate] = {
    mutate.__name__.replace("_", "-"): mutate for mutate in (commit_before_flush, votes_ignore_losses)
}
