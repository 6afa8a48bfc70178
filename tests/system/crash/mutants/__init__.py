"""Deliberately broken brokers. Run one with `python -m tests.system.crash.mutants NAME serve ...`.

A mutant is a function that patches the broker's classes in the broker's process before it starts.
"""

from collections.abc import Callable
from typing import Any

from tests.support.fault_points import fault_point

Mutate = Callable[[], None]


class _Hasty:
    """Provides a `when_durable` that treats written data as durable."""

    def __init__(self, real: Any) -> None:
        self._real = real

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def when_durable(self, _: int, done: Callable[..., None]) -> None:
        self._real.when_written(lambda error=None: done(error))


def commit_before_flush() -> None:
    """Acknowledge a commit once it is written, before it is durable (violates T2)."""
    from txn.core.commit_protocol import CommitProtocol

    commit = CommitProtocol.commit

    def hasty(self: Any, transaction: Any, *args: Any, **options: Any) -> None:
        store, lsns = self._store, transaction.lsns
        self._store = _Hasty(store)
        transaction.lsns = {_Hasty(log): position for log, position in lsns.items()}
        try:
            commit(self, transaction, *args, **options)
        finally:
            self._store, transaction.lsns = store, lsns

    CommitProtocol.commit = hasty  # type: ignore[method-assign, assignment]


def recovery_without_positions() -> None:
    """Make recovery commit every PREPARING transaction, even if its data is missing from the logs (violates T3)."""
    setattr(*fault_point("recovery.has-all-writes"), lambda *_: True)


MUTANTS: dict[str, Mutate] = {
    mutate.__name__.replace("_", "-"): mutate for mutate in (commit_before_flush, recovery_without_positions)
}
