"""The states of a KIP-848 consumer group as reported to clients."""

from __future__ import annotations

from enum import Enum


class ConsumerGroupState(Enum):
    """A group's state, derived from its members and epochs. The value is the name that clients see."""

    EMPTY = "Empty"
    """No members. Epochs are kept, so that they never repeat while the group exists."""

    ASSIGNING = "Assigning"
    """The target assignment is older than the last change of members, subscriptions or topics."""

    RECONCILING = "Reconciling"
    """Some members have not reached their target assignment yet."""

    STABLE = "Stable"
