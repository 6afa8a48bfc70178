"""What a transaction coordinator needs of the node on which it runs, beside the other coordinator shards."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from txn.core.fanout import Routes
from txn.core.stats import TransactionStats
from txn.ledger import Charges
from wire.errors import KafkaError


@dataclass(frozen=True, slots=True)
class TxnConfig:
    """Limits of the transaction coordinator. Times are in milliseconds."""

    max_timeout_ms: int = 900_000
    durable_threshold_ms: int = 60_000
    """Producers with a transaction timeout above this get durable transactions (`TransactionalId.durable`)."""
    two_phase_commit: bool = False
    """Whether producers may request two-phase commit (KIP-939), whose transactions never time out."""
    max_partitions_per_transaction: int = 20_000
    max_multi_producer_members: int = 100_000
    max_multi_producer_timeout_ms: int = 86_400_000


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


@dataclass(frozen=True, slots=True)
class Node:
    """What a coordinator uses of its node."""

    config: TxnConfig
    routes: Routes
    charges: Charges
    """This coordinator's own. `Coordinator.close` gives them back."""
    producer_ids: ProducerIdSource
    stats: TransactionStats
    shard_of: Callable[[str], int]
    """Returns the shard of a transactional id, a sink or a consumer group."""
