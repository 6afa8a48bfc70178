"""Charges the consumer groups of one coordinator shard to their owners. See `txn.ledger`.

A member's memory and a committed offset belong to the principal that sent them. A group belongs to the principal that
created it, whether by joining it or by committing an offset.
"""

from __future__ import annotations

from collections import Counter

from txn.ledger import Charges, Resource


class Budget:
    """Callers ask for a refusal before they grow, and report every change.

    Attributes:
        used_bytes: The memory of the shard's members.
    """

    def __init__(self, charges: Charges) -> None:
        self.charges = charges
        self.ledger = charges.ledger
        self.used_bytes = 0
        self._references: Counter[str] = Counter()
        self._owners: dict[str, str] = {}

    def memory_refusal(self, owner: str, extra_bytes: int) -> str | None:
        return self.ledger.refusal(Resource.GROUP_MEMORY_BYTES, owner, extra_bytes)

    def add_memory(self, owner: str, extra_bytes: int) -> None:
        self.used_bytes += extra_bytes
        self.charges.add(Resource.GROUP_MEMORY_BYTES, owner, extra_bytes)

    def has_group(self, group_id: str) -> bool:
        """Return whether a group of any type has this id."""
        return group_id in self._owners

    def group_refusal(self, group_id: str, owner: str) -> str | None:
        """Return why `owner` may not create this group; None if it may, or if the group exists."""
        return None if group_id in self._owners else self.ledger.refusal(Resource.GROUPS, owner)

    def add_references(self, group_id: str, owner: str, count: int) -> None:
        """Count what makes a group exist: its membership state, and each of its offsets. `count` may be negative."""
        if group_id not in self._owners:
            self._owners[group_id] = owner
            self.charges.add(Resource.GROUPS, owner, 1)
        self._references[group_id] += count
        if self._references[group_id] <= 0:
            del self._references[group_id]
            self.charges.add(Resource.GROUPS, self._owners.pop(group_id), -1)
