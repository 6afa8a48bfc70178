"""Deliberately broken brokers. Run one with `python -m tests.system.crash.mutants NAME serve ...`.

A mutant is a function that patches the broker's classes in the broker's process before it starts.
"""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from txn.core.commit_protocol import CommitProtocol
from txn.transaction import Identity

Mutate = Callable[[], None]


def commit_before_flush() -> None:
    """Acknowledge a commit once it has begun, before its record and its data are durable (violates T2)."""
    commit = CommitProtocol.commit

    def hasty(self: Any, transaction: Any, held: Any, reply: Callable[[Identity], None]) -> None:
        commit(self, transaction, held, lambda _: None)
        reply(Identity(held.producer_id, held.epoch))

    CommitProtocol.commit = hasty


def votes_ignore_losses() -> None:
    """Make recovery commit every PREPARING transaction, even if its data is missing from the logs (violates T3)."""
    count = CommitProtocol.on_vote

    def trusting(self: Any, vote: Any) -> None:
        count(self, replace(vote, loss_term=0))

    CommitProtocol.on_vote = trusting


MUTANTS: dict[str, Mutate] = {
    mutate.__name__.replace("_", "-"): mutate for mutate in (commit_before_flush, votes_ignore_losses)
}
