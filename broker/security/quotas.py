"""Client quotas by user and client id (KIP-13, KIP-55, KIP-124). As in Kafka, each node applies them separately.

A client may use its quota one second ahead. A request that overdraws it is still served, its response carries the
debt as `throttle_time_ms` (KIP-219), and the next request of that kind waits until the debt is paid, whichever
connection it arrives on.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

BURST_MS: Final = 1_000
_MIN_PURGE_SIZE: Final = 1_000

DEFAULT: Final = ""
"""In a `QuotaEntity`: every user or client id that has no quota of its own."""


class QuotaKind(StrEnum):
    """The values are Kafka's names."""

    PRODUCE_BYTES = "producer_byte_rate"
    FETCH_BYTES = "consumer_byte_rate"
    REQUEST_TIME = "request_percentage"
    """Percent of the time of the node's event loop."""


class QuotaEntity(NamedTuple):
    """Whom a quota applies to. None means that the quota does not depend on that part."""

    user: str | None
    client_id: str | None


_Account = tuple[QuotaKind, str | None, str | None]


class Quotas:
    """The quotas in force, and what each client owes.

    Attributes:
        enabled: Whether any quota is set.
    """

    def __init__(self) -> None:
        self.enabled = False
        self._limits: dict[tuple[str | None, str | None], Mapping[str, float]] = {}
        self._paid_at_ms: dict[_Account, float] = {}
        """The time at which each account's usage is back within its quota."""
        self._purge_size = _MIN_PURGE_SIZE

    def set(self, entity: QuotaEntity, limits: Mapping[str, float]) -> None:
        """Replace an entity's quotas. Debts are cancelled, since they were computed from the old limits."""
        if limits:
            self._limits[entity] = limits
        else:
            self._limits.pop(entity, None)
        self._paid_at_ms.clear()
        self.enabled = bool(self._limits)

    def clear(self) -> None:
        self._limits.clear()
        self._paid_at_ms.clear()
        self.enabled = False

    def debt_ms(self, kind: QuotaKind, user: str, client_id: str, now_ms: int) -> int:
        """How long the client has to wait until it is within its quota."""
        found = self._find(kind, user, client_id)
        return 0 if found is None else max(0, int(self._paid_at_ms.get(found[0], now_ms) - now_ms))

    def charge(self, kind: QuotaKind, user: str, client_id: str, amount: float, now_ms: int) -> None:
        """Record usage: bytes, or for REQUEST_TIME milliseconds."""
        found = self._find(kind, user, client_id)
        if found is None:
            return
        account, limit = found
        per_ms = limit / 100 if kind is QuotaKind.REQUEST_TIME else limit / 1_000
        earliest = now_ms - BURST_MS
        self._paid_at_ms[account] = max(self._paid_at_ms.get(account, earliest), earliest) + amount / per_ms
        if len(self._paid_at_ms) > self._purge_size:
            self._paid_at_ms = {one: at for one, at in self._paid_at_ms.items() if at > earliest}
            self._purge_size = max(_MIN_PURGE_SIZE, 2 * len(self._paid_at_ms))

    def _find(self, kind: QuotaKind, user: str, client_id: str) -> tuple[_Account, float] | None:
        """The most specific quota, in Kafka's order of precedence, and the account that shares it."""
        for by_user in (user, DEFAULT, None):
            for by_client in (client_id, DEFAULT, None):
                limits = self._limits.get((by_user, by_client))
                if limits is not None and kind in limits:
                    account = (
                        kind,
                        None if by_user is None else user,
                        None if by_client is None else client_id,
                    )
                    return account, limits[kind]
        return None
