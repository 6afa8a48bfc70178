"""Who holds how much of each resource that the clients of a node share. See docs/operations/tenants.md.

Every unit in use is charged to an *owner*, which is normally a principal. Three rules admit new use:

1. All owners together stay within the resource's limit.
2. A *tenant*, which is any owner that is not exempt, stays within its share.
3. All tenants together leave a reserve for the exempt owners.

Checking and charging are separate steps, because state that exists already, such as that of a coordinator shard that
moves here, must be charged even above a limit. The ledger does no I/O and sets no timer.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from wire.errors import ErrorCode, KafkaError

CLUSTER: Final = "(cluster)"
"""The exempt owner of what the cluster creates itself, such as a topic that is restored under another name."""
UNLIMITED: Final = 1 << 62
MAX_TRACKED_REFUSALS: Final = 10_000
_MIN_PURGE_SIZE: Final = 1_000


class Resource(StrEnum):
    """The values are the names that operators use."""

    CONNECTIONS = "connections"
    BUFFERED_BYTES = "buffered_bytes"
    FETCH_SESSIONS = "fetch_sessions"
    FETCH_SESSION_PARTITIONS = "fetch_session_partitions"
    GROUPS = "groups"
    GROUP_MEMORY_BYTES = "group_memory_bytes"
    OFFSET_BYTES = "offset_bytes"
    TOPIC_PATTERNS = "topic_patterns"
    GROUP_SETTINGS = "group_settings"
    PARTITIONS = "partitions"
    TRANSACTIONAL_IDS = "transactional_ids"
    OPEN_TRANSACTIONS = "open_transactions"
    TRANSACTION_MEMORY_BYTES = "transaction_memory_bytes"
    SINKS = "sinks"
    MULTI_PRODUCER_TRANSACTIONS = "multi_producer_transactions"
    SNAPSHOTS = "snapshots"
    ADMIN_REQUESTS = "admin_requests"
    PRODUCER_IDS = "producer_ids"
    AUDIT_BYTES = "audit_bytes"


WINDOWS_MS: Final = {Resource.PRODUCER_IDS: 3_600_000, Resource.AUDIT_BYTES: 4 * 3_600_000}
"""The resources that are spent instead of held, and the time in which a whole share is refilled."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The amounts in the three rules. A resource that a mapping omits is unlimited."""

    limits: Mapping[Resource, int] = field(default_factory=dict)
    default_shares: Mapping[Resource, int] = field(default_factory=dict)
    own_share: Callable[[Resource, str], int | None] = lambda _resource, _owner: None
    """Returns the share that an operator has set for an owner, if any."""
    reserve_percent: int = 0
    exempt: Collection[str] = ("",)


class Ledger:
    """The accounts of one node.

    Args:
        monotonic_ms: The clock by which spent resources are refilled.
        on_refusal: Called with the resource, the owner and the reason of each refusal.

    Attributes:
        refusals: How often each owner was refused each resource since the node started. Old entries may be dropped.
        total_refusals: The same for all owners together, of which nothing is dropped.
    """

    def __init__(
        self,
        policy: Policy | None = None,
        monotonic_ms: Callable[[], int] = int,
        on_refusal: Callable[[Resource, str, str], None] | None = None,
    ) -> None:
        self.refusals: Counter[tuple[Resource, str]] = Counter()
        self.total_refusals: Counter[Resource] = Counter()
        self._policy = policy or Policy()
        self._monotonic_ms = monotonic_ms
        self._on_refusal = on_refusal
        self._held: defaultdict[Resource, dict[str, int]] = defaultdict(dict)
        self._total = dict.fromkeys(Resource, 0)
        self._of_tenants = dict.fromkeys(Resource, 0)
        self._spent: dict[tuple[Resource, str, str], tuple[float, int]] = {}
        """By (resource, owner, purpose): an amount that was not refilled yet, and the time at which that was so."""
        self._purge_size = _MIN_PURGE_SIZE

    def is_tenant(self, owner: str) -> bool:
        return owner not in self._policy.exempt

    def limit(self, resource: Resource) -> int:
        return self._policy.limits.get(resource, UNLIMITED)

    def share(self, resource: Resource, owner: str) -> int:
        """Return the share that applies to `owner` if it is a tenant."""
        own = self._policy.own_share(resource, owner)
        return self._policy.default_shares.get(resource, UNLIMITED) if own is None else own

    def usage(self) -> Iterator[tuple[Resource, str, int]]:
        """Yield each (resource, owner, amount) in use. Of several purposes, that with the largest amount counts."""
        for resource, held in self._held.items():
            yield from ((resource, owner, amount) for owner, amount in held.items())
        spent: Counter[tuple[Resource, str]] = Counter()
        for key in self._spent:
            spent[key[:2]] = max(spent[key[:2]], round(self._not_refilled(key)))
        yield from ((*key, amount) for key, amount in spent.items() if amount)

    # Resources that are held.

    def held(self, resource: Resource, owner: str) -> int:
        return self._held[resource].get(owner, 0)

    def total(self, resource: Resource) -> int:
        return self._total[resource]

    def room(self, resource: Resource, owner: str) -> int:
        """Return how much more `owner` may take. It is negative above a limit."""
        policy = self._policy
        limit = policy.limits.get(resource, UNLIMITED)
        if owner in policy.exempt:
            return limit - self._total[resource]
        return min(
            limit - self._total[resource],
            limit - limit * policy.reserve_percent // 100 - self._of_tenants[resource],
            self.share(resource, owner) - self.held(resource, owner),
        )

    def exceeds_share(self, resource: Resource, owner: str, amount: int) -> bool:
        """Return whether `amount` more is too much for `owner`, however little the others hold."""
        return self.is_tenant(owner) and self.held(resource, owner) + amount > self.share(resource, owner)

    def refusal(self, resource: Resource, owner: str, amount: int = 1) -> str | None:
        """Return None if `owner` may take `amount` more. Otherwise count a refusal and return its reason."""
        if amount <= 0 or amount <= self.room(resource, owner):
            return None
        if self.exceeds_share(resource, owner, amount):
            return self._refuse_share(resource, owner)
        return self._refuse(resource, owner, f"the limit of {self.limit(resource)} {resource} is reached")

    def check(
        self, resource: Resource, owner: str, amount: int = 1, code: ErrorCode = ErrorCode.policy_violation
    ) -> None:
        """Like `refusal`, but raise the reason as a KafkaError with `code`."""
        if reason := self.refusal(resource, owner, amount):
            raise KafkaError(code, reason)

    def charge(self, resource: Resource, owner: str, amount: int) -> None:
        """Add to what `owner` holds, without a check. A negative amount gives back."""
        held = self._held[resource]
        held[owner] = held.get(owner, 0) + amount
        if not held[owner]:
            del held[owner]
        self._total[resource] += amount
        if owner not in self._policy.exempt:
            self._of_tenants[resource] += amount

    # Resources that are spent. Each `purpose` has a share of its own, and the caller decides who is exempt.

    def spending_refusal(self, resource: Resource, owner: str, purpose: str = "") -> str | None:
        """Return None if `owner` has one unit left. Otherwise count a refusal and return its reason."""
        if self._not_refilled((resource, owner, purpose)) + 1 <= self.share(resource, owner):
            return None
        return self._refuse_share(resource, owner)

    def spend(self, resource: Resource, owner: str, amount: int, purpose: str = "") -> None:
        """Use up `amount`, without a check."""
        key = resource, owner, purpose
        self._spent[key] = self._not_refilled(key) + amount, self._monotonic_ms()
        if len(self._spent) > self._purge_size:
            self._spent = {one: spent for one, spent in self._spent.items() if self._not_refilled(one)}
            self._purge_size = max(_MIN_PURGE_SIZE, 2 * len(self._spent))

    def _not_refilled(self, key: tuple[Resource, str, str]) -> float:
        resource, owner, _ = key
        amount, at_ms = self._spent.get(key, (0, 0))
        return max(
            0, amount - self.share(resource, owner) * (self._monotonic_ms() - at_ms) / WINDOWS_MS[resource]
        )

    def _refuse_share(self, resource: Resource, owner: str) -> str:
        reason = f"{owner or 'an anonymous client'} would exceed its share of {self.share(resource, owner)} {resource}"
        return self._refuse(resource, owner, reason)

    def _refuse(self, resource: Resource, owner: str, reason: str) -> str:
        self.refusals[resource, owner] += 1
        self.total_refusals[resource] += 1
        if len(self.refusals) > MAX_TRACKED_REFUSALS:
            del self.refusals[next(iter(self.refusals))]
        if self._on_refusal is not None:
            self._on_refusal(resource, owner, reason)
        return reason


class Charges:
    """What one part of a node, such as a coordinator shard, has charged to `ledger`. `close` gives all of it back."""

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self._amounts: dict[tuple[Resource, str], int] = {}
        self._items: dict[tuple[Resource, Hashable], Mapping[str, int]] = {}
        self._is_closed = False

    def add(self, resource: Resource, owner: str, amount: int) -> None:
        """Like `Ledger.charge`. It has no effect after `close`."""
        if not self._is_closed:
            self._amounts[resource, owner] = left = self._amounts.get((resource, owner), 0) + amount
            if not left:
                del self._amounts[resource, owner]
            self.ledger.charge(resource, owner, amount)

    def of(self, resource: Resource, item: Hashable) -> Mapping[str, int]:
        """Return what `set` has last charged for `item`."""
        return self._items.get((resource, item), {})

    def set(self, resource: Resource, item: Hashable, amounts: Mapping[str, int]) -> None:
        """Replace what is charged for `item`, such as a stored record, with `amounts` by owner."""
        for owner, amount in self._items.pop((resource, item), {}).items():
            self.add(resource, owner, -amount)
        for owner, amount in amounts.items():
            self.add(resource, owner, amount)
        if amounts:
            self._items[resource, item] = amounts

    def close(self) -> None:
        for (resource, owner), amount in list(self._amounts.items()):
            self.add(resource, owner, -amount)
        self._is_closed = True
