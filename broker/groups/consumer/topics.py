"""Resolves group subscriptions, by name and by regular expression, to topics.

Matching takes linear time for any pattern (RE2), and the number and memory of patterns are bounded. Results always
reflect the current topics, and each topic is matched against each pattern only once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Final, Protocol
from uuid import UUID

from broker.groups.patterns import compile_pattern
from broker.groups.usage import Elsewhere, GroupUsage
from broker.metadata.topic import TopicView
from wire.errors import ErrorCode, KafkaError

MAX_PATTERNS: Final = 10_000
"""Maximum number of patterns on a node. Equal patterns in one shard count once."""


class TopicSource(Protocol):
    """The topics of the broker."""

    @property
    def changes(self) -> int:
        """A counter that increases whenever a topic is created, deleted or given more partitions."""
        ...

    def get(self, name: str) -> TopicView | None: ...

    def get_by_id(self, topic_id: UUID | None) -> TopicView | None: ...

    def __iter__(self) -> Iterator[TopicView]: ...


class TopicAccess(Protocol):
    """The ACLs. A pattern matches only topics that its subscriber may describe, so it cannot probe for others."""

    @property
    def changes(self) -> int:
        """A counter that increases whenever the ACLs change."""
        ...

    def describable_topics(self, principal: str, host: str, names: frozenset[str]) -> frozenset[str]: ...


def topics_hash(topics: TopicSource, names: Iterable[str], exclusions: Iterable[str] = ()) -> int:
    """Return a 64-bit hash of the names, ids and partition counts of these topics, or 0 if none exists.

    The hash is stored with the group, so that topic changes are also detected across a restart.

    Args:
        exclusions: Further text to hash, which says who may not be assigned which of the topics.
    """
    digest = blake2b(digest_size=8)
    found = False
    for name in sorted(names):
        topic = topics.get(name)
        if topic is not None:
            found = True
            digest.update(b"%s/%s/%d\n" % (name.encode(), topic.id.bytes, len(topic.partitions)))
    if not found:
        return 0
    for exclusion in sorted(exclusions):
        digest.update(exclusion.encode() + b"\n")
    return int.from_bytes(digest.digest(), "big", signed=True)


class TopicPatterns:
    """A reference-counted cache of the topics that each pattern matches, shared by all groups."""

    def __init__(self, topics: TopicSource, elsewhere: Elsewhere = GroupUsage) -> None:
        self._topics = topics
        self._elsewhere = elsewhere
        self._users: dict[str, int] = {}
        self._matches: dict[str, frozenset[str]] = {}
        self._names: frozenset[str] = frozenset()
        self._changes_seen: int | None = None

    def __len__(self) -> int:
        return len(self._users)

    def check(self, pattern: str) -> None:
        """Check that a pattern can be subscribed to.

        Raises:
            KafkaError: INVALID_REGULAR_EXPRESSION, or GROUP_MAX_SIZE_REACHED if there are too many patterns.
        """
        if pattern in self._users:
            return
        if len(self._users) + self._elsewhere().patterns >= MAX_PATTERNS:
            raise KafkaError(
                ErrorCode.group_max_size_reached,
                f"this broker has reached its limit of {MAX_PATTERNS} topic patterns",
            )
        compile_pattern(pattern)

    def acquire(self, pattern: str) -> None:
        """Add a subscriber to a pattern that has passed `check`."""
        self._users[pattern] = self._users.get(pattern, 0) + 1

    def release(self, pattern: str) -> None:
        """Remove a subscriber, and drop the pattern when it was the last."""
        self._users[pattern] -= 1
        if not self._users[pattern]:
            del self._users[pattern]
            self._matches.pop(pattern, None)

    def matches(self, pattern: str) -> frozenset[str]:
        """Return the names of the topics that fully match an acquired pattern."""
        self._catch_up()
        found = self._matches.get(pattern)
        if found is None:
            found = self._matches[pattern] = _matching(pattern, self._names)
        return found

    def _catch_up(self) -> None:
        if self._changes_seen == self._topics.changes:
            return
        self._changes_seen = self._topics.changes
        names = frozenset(topic.name for topic in self._topics)
        new, gone = names - self._names, self._names - names
        self._names = names
        for pattern, matched in self._matches.items():
            self._matches[pattern] = (matched - gone) | _matching(pattern, new)


def _matching(pattern: str, names: frozenset[str]) -> frozenset[str]:
    compiled = compile_pattern(pattern)
    return frozenset(name for name in names if compiled.fullmatch(name) is not None)
