"""Limits that keep one authenticated principal from using up what all producers share.

A transactional id belongs to the principal that last initialized it. The owner "" stands for clients that did not
authenticate; they cannot be told apart, so only the broker-wide limits apply to them.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from wire.errors import ErrorCode, KafkaError

PRODUCER_ID_WINDOW_MS: Final = 3_600_000


class PrincipalLimits:
    """Counts each principal's open transactions and new producer ids. The latter count restarts with the
    coordinator."""

    def __init__(self, *, max_open_transactions: int, max_producer_ids_per_hour: int) -> None:
        self._max_open = max_open_transactions
        self._max_producer_ids = max_producer_ids_per_hour
        self._open: Counter[str] = Counter()
        self._charged_to: dict[str, str] = {}
        """By transactional id. An id may change its owner while its transaction is open."""
        self._producer_ids: Counter[str] = Counter()
        self._window_ends_ms = 0

    def check_may_open(self, owner: str) -> None:
        """Raises KafkaError(POLICY_VIOLATION) if the owner may not open another transaction."""
        if self._open[owner] >= self._max_open:
            raise KafkaError(
                ErrorCode.policy_violation, f"{owner} has its limit of {self._max_open} transactions open"
            )

    def opened(self, transactional_id: str, owner: str) -> None:
        self._charged_to[transactional_id] = owner
        self._open[owner] += 1

    def closed(self, transactional_id: str) -> None:
        owner = self._charged_to.pop(transactional_id, None)
        if owner is not None:
            self._open[owner] -= 1
            if not self._open[owner]:
                del self._open[owner]

    def take_producer_id(self, owner: str, monotonic_ms: int) -> None:
        """Count a new producer id. Raises KafkaError(POLICY_VIOLATION) if the owner has had too many this hour."""
        if not owner:
            return
        if monotonic_ms >= self._window_ends_ms:
            self._producer_ids.clear()
            self._window_ends_ms = monotonic_ms + PRODUCER_ID_WINDOW_MS
        if self._producer_ids[owner] >= self._max_producer_ids:
            raise KafkaError(
                ErrorCode.policy_violation,
                f"{owner} has had its limit of {self._max_producer_ids} new producer ids this hour; reuse producers",
            )
        self._producer_ids[owner] += 1
