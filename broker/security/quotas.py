"""Client quotas by user and client id (KIP-13, KIP-55, KIP-124). As in Kafka, each node applies them separately.

A client may use its quota one second ahead. A request that overdraws it is still served, its response carries the
debt as `throttle_time_ms` (KIP-219), and the next request of that kind waits until the debt is paid, whichever
connection it arrives on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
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

    A user's entry may also have its shares, under the names of `txn.ledger.Resource`.

    Args:
        defaults: Each user's quotas where no entity has one, by name.
        exempt_users: Those to whom `defaults` do not apply.

    Attributes:
        enabled: Whether any quota other than a share is set.
    """

    def __init__(
        self, defaults: Iterable[tuple[str, float]] = (), exempt_users: Collection[str] = ()
    ) -> None:
        self._defaults = dict(defaults)
        self._exempt_users = exempt_users
        self._throttled: set[QuotaEntity] = set()
        self.enabled = bool(self._defaults)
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
        if limits.keys().isdisjoint(QuotaKind):
            self._throttled.discard(entity)
        else:
            self._throttled.add(entity)
        self.enabled = bool(self._throttled or self._defaults)

    def clear(self) -> None:
        self._limits.clear()
        self._paid_at_ms.clear()
        self._throttled.clear()
        self.enabled = bool(self._defaults)

    def share(self, resource: str, user: str) -> int | None:
        """Return the share that is set for the user, or else for the default user, if any."""
        for name in (user, DEFAULT):
            limits = self._limits.get((name, None))
            if limits is not None and resource in limits:
                return int(limits[resource])
        return None

    def users_with_share(self, resource: str, share: int) -> list[str]:
        """Return the users for whom exactly this share is set by name."""
        return [user for (user, _), limits in self._limits.items() if user and limits.get(resource) == share]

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
        if kind in self._defaults and user not in self._exempt_users:
            return (kind, user, None), self._defaults[kind]
        return None
