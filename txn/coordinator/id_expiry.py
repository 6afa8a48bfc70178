"""Expires idle transactional ids (Kafka's transactional.id.expiration.ms).

An id never expires while its transaction is open, ending, or waiting for a multi-producer outcome. Ids are ordered
by last use, so a sweep inspects only those that are due, a bounded number per event-loop iteration. Producers
without a transactional id expire separately, per partition (producer.id.expiration.ms).

InitProducerId and the end of a transaction count as use. Both write the id's record anyway, so the last-use time
survives a restart without extra writes.

A producer whose id has expired gets INVALID_PRODUCER_ID_MAPPING. If it sends InitProducerId with its old producer
id and epoch, it gets PRODUCER_FENCED: it may have been fenced before the expiry and would then repeat its
successor's work (apache/kafka pull 17822). A new producer can register the id again.
"""

from __future__ import annotations

from collections.abc import Callable, Set

from txn import keys
from txn.core.identities import Identities
from txn.store import Delete, MetaStore
from txn.transaction import TransactionalId

IDS_PER_STEP = 1_000


class IdExpiry:
    def __init__(
        self,
        store: MetaStore,
        identities: Identities,
        undecided: Callable[[], Set[str]],
    ) -> None:
        """`undecided` returns the ids of the members of undecided multi-producer transactions."""
        self._store = store
        self._ids = identities
        self._undecided = undecided

    def part(self, before_ms: int) -> bool:
        """Expire some ids unused since `before_ms`, and return whether more remain. Raises StoreFailed."""
        looked, idle = self._ids.unused_since(before_ms, IDS_PER_STEP)
        if idle:
            kept = self._undecided()
            for held in idle:
                if held.name in kept:
                    self._ids.used(held)
            self._forget([held for held in idle if held.name not in kept])
        return looked == IDS_PER_STEP

    def _forget(self, expired: list[TransactionalId]) -> None:
        if expired:
            self._store.apply([Delete(keys.txid(held.name)) for held in expired])
        for held in expired:
            self._ids.forget(held)
