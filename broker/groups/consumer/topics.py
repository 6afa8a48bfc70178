"""Resolves group subscriptions, by name and by regular expression, to topics.

A pattern is matched only against the topics that its principal may describe, so its running time says nothing about
other names. Matching can take seconds, so it proceeds in steps, and readers get the result of the last complete pass.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from itertools import accumulate
from typing import Final, Protocol
from uuid import UUID

from broker.groups.consumer.member import PatternSubscriber
from broker.groups.patterns import compile_pattern
from broker.metadata.topic import TopicView
from txn.ledger import Charges, Resource
from wire.errors import ErrorCode

INLINE_COST_US: Final = 2_000
"""How much matching `TopicPatterns.advance` does."""
_AUTHORIZE_COST_US: Final = 3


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

    def may_describe_from_somewhere(self, principal: str, topic: str) -> bool: ...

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


@dataclass(slots=True)
class _Matches:
    """One pattern of one principal."""

    owner: str
    subscribers: int = 0
    found: frozenset[str] | None = None
    """None until the first pass is complete."""
    tried: frozenset[str] = frozenset()
    """The topics that existed when the last complete pass began."""
    changes: int | None = None
    access_changes: int | None = None
    running: Iterator[int] | None = None


class TopicPatterns:
    """A reference-counted cache of the topics that each pattern matches, shared by all groups of a shard."""

    def __init__(self, topics: TopicSource, access: TopicAccess, charges: Charges) -> None:
        self._topics = topics
        self._access = access
        self._charges = charges
        self._matches: dict[tuple[str, str], _Matches] = {}
        """By pattern and principal."""
        self._names: frozenset[str] = frozenset()
        self._names_changes: int | None = None

    def __len__(self) -> int:
        return len(self._matches)

    @property
    def changes(self) -> int:
        """A counter that increases whenever the topics or the ACLs change."""
        return self._topics.changes + self._access.changes

    def check(self, subscriber: PatternSubscriber, owner: str) -> None:
        """Check that a pattern can be subscribed to.

        Raises:
            KafkaError: INVALID_REGULAR_EXPRESSION, or GROUP_MAX_SIZE_REACHED if there are too many patterns.
        """
        if subscriber[:2] not in self._matches:
            self._charges.ledger.check(Resource.TOPIC_PATTERNS, owner, 1, ErrorCode.group_max_size_reached)
            compile_pattern(subscriber.pattern)

    def acquire(self, subscriber: PatternSubscriber, owner: str) -> None:
        """Add a subscriber that has passed `check`."""
        if subscriber[:2] not in self._matches:
            self._matches[subscriber[:2]] = _Matches(owner)
            self._charges.add(Resource.TOPIC_PATTERNS, owner, 1)
        self._matches[subscriber[:2]].subscribers += 1

    def release(self, subscriber: PatternSubscriber) -> None:
        """Remove a subscriber, and drop the pattern when it was the last."""
        matches = self._matches[subscriber[:2]]
        matches.subscribers -= 1
        if not matches.subscribers:
            del self._matches[subscriber[:2]]
            matches.running = None
            self._charges.add(Resource.TOPIC_PATTERNS, matches.owner, -1)

    def is_known(self, subscriber: PatternSubscriber) -> bool:
        """Return whether an acquired pattern has had a complete pass. Until then it matches nothing."""
        return self._matches[subscriber[:2]].found is not None

    def matches(self, subscriber: PatternSubscriber) -> frozenset[str]:
        """Return the topics that match an acquired pattern, and that its principal may describe from some host."""
        return self._matches[subscriber[:2]].found or frozenset()

    def advance(self, subscribers: Iterable[PatternSubscriber]) -> bool:
        """Do a little of `refresh`, and return whether that was enough. A later call continues the work."""
        return all(spent_us <= INLINE_COST_US for spent_us in accumulate(self.refresh(subscribers)))

    def refresh(self, subscribers: Iterable[PatternSubscriber]) -> Iterator[int]:
        """Catch up with the present topics and ACLs, yielding the cost in microseconds. Callers share the work."""
        wanted = self.changes
        for key in dict.fromkeys(one[:2] for one in subscribers):
            while (matches := self._matches.get(key)) and (
                matches.changes is None or matches.changes < wanted
            ):
                matches.running = matches.running or self._pass(*key, matches)
                cost_us = next(matches.running, None)
                if cost_us is None:
                    matches.running = None
                yield cost_us or 0

    def _pass(self, text: str, principal: str, matches: _Matches) -> Iterator[int]:
        if self._names_changes != self._topics.changes:
            self._names = frozenset(topic.name for topic in self._topics)
            self._names_changes = self._topics.changes
        names, changes, access_changes = self._names, self.changes, self._access.changes
        tried = matches.tried & names if access_changes == matches.access_changes else frozenset()
        found, pattern = set(tried.intersection(matches.found or ())), compile_pattern(text)
        for name in sorted(names - tried):
            yield _AUTHORIZE_COST_US
            if self._access.may_describe_from_somewhere(principal, name):
                yield pattern.cost_us(name)
                if pattern.matches(name):
                    found.add(name)
        matches.found, matches.tried = frozenset(found), names
        matches.changes, matches.access_changes = changes, access_changes
