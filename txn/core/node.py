"""What a transaction coordinator needs of the node on which it runs, beside the other coordinator shards."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from wire.errors import KafkaError


class NodeTotals(Protocol):
    """Sums over all shards on this node. Limits apply to these, so they do not depend on the number of shards."""

    def transactional_ids(self) -> int: ...

    def open_transactions(self) -> int: ...

    def open_transactions_of(self, owner: str) -> int: ...

    def multi_producer_transactions(self) -> int: ...


class ProducerIdSource(Protocol):
    """Hands out producer ids that are never reused."""

    @property
    def is_available(self) -> bool: ...

    def when_available(self, done: Callable[[KafkaError | None], None]) -> None:
        """Call `done` later: with None if ids have arrived, or with a retriable error."""
        ...

    def take(self, owner: str) -> int:
        """Return a new id, if `is_available`. Raises KafkaError(POLICY_VIOLATION) at the limit of the principal."""
        ...
