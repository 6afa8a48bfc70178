"""One fetch session (KIP-227): the partitions that a consumer need not repeat, and what it was last told about each.

A fetch reads only the *active* partitions. A partition becomes idle when a response leaves nothing to report about
it, and active again when it wakes its waiters or the consumer changes its entry. See docs/design.md, "Fetch sessions".
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, Final
from uuid import UUID

from broker.metadata.cluster_view import NO_NODE
from broker.net.call import Steps
from broker.replicas.topics import ReplicatedTopic
from txn.participant.partition import Partition
from wire.apis import MAX_ITEMS
from wire.codec.fetch_codec import FetchPartitionResult, FetchTopicResult
from wire.request_types import FetchPartition, FetchRequest

RECHECK_MS: Final = 30_000
"""All partitions are read this often, which finds changes that wake no fetch, such as a better read replica."""
_MAX_EPOCH: Final = (1 << 31) - 1

TopicKey = str | UUID | None
"""A topic's name or id, as in the request."""
WantedTopic = tuple[ReplicatedTopic | None, Any, list[FetchPartition]]
"""A topic, its `TopicKey`, and the entries of its partitions. A partition appears once."""


class _Entry:
    """One partition of a session. Unless it is `watched`, it is active."""

    __slots__ = ("idle_log", "key", "sent", "session", "wanted", "watched")

    def __init__(self, session: FetchSession, key: TopicKey, wanted: FetchPartition) -> None:
        self.session = session
        self.key = key
        self.wanted = wanted
        self.sent: tuple[int, int, int] | None = None
        """The high watermark, last stable offset and log start offset in the last response that had the partition."""
        self.watched: Partition | None = None
        self.idle_log: object = None
        """The partition's log, if the partition was idle and had no open transaction when the current fetch began."""

    def __call__(self) -> None:
        """Called by the partition, once. Writes therefore do not keep paying for a session that was abandoned."""
        self.unwatch()
        self.session.activate(self)

    def unwatch(self) -> None:
        if self.watched is not None:
            self.watched.remove_waiter(self)
            self.watched = None


class FetchSession:
    """Created and closed by `FetchSessionCache`. Each fetch calls `update`, `select` and `finish`, in that order.

    Attributes:
        epoch: The epoch that the next incremental fetch must have.
        has_changed: A partition may have changed since the last `select`.
        on_change: Set by a waiting fetch. Called when a partition may have changed, or the session is closed or
            taken over by a later fetch.
    """

    def __init__(self, session_id: int, owner: str, uses_topic_ids: bool, now_ms: int) -> None:
        self.id = session_id
        self.owner = owner
        self.uses_topic_ids = uses_topic_ids
        self.created_ms = self.used_ms = self._rechecked_ms = now_ms
        self.epoch = 1
        self.is_closed = False
        self.has_changed = True
        self.on_change: Callable[[], None] | None = None
        self._entries: dict[tuple[TopicKey, int], _Entry] = {}
        self._active: dict[_Entry, None] = {}
        """In read order. A partition that returns records moves to the end, so that none starves."""
        self._scope: Hashable = None

    def __len__(self) -> int:
        return len(self._entries)

    def next_epoch(self, now_ms: int) -> None:
        """Accept an incremental fetch. An earlier fetch that still waits is woken, and sees that it is superseded."""
        self.epoch = self.epoch % _MAX_EPOCH + 1
        self.used_ms = now_ms
        for entry in self._active:
            entry.idle_log = None
        self._notify()
        self.on_change = None

    def close(self) -> None:
        self.is_closed = True
        for entry in self._entries.values():
            entry.unwatch()
        # The entries refer to the session. Without them, no garbage collection is needed to free it.
        self._entries, self._active = {}, {}
        self._notify()

    def activate(self, entry: _Entry) -> None:
        self._active[entry] = None
        self._notify()

    def _notify(self) -> None:
        self.has_changed = True
        if self.on_change is not None:
            self.on_change()

    def update(self, request: FetchRequest, resize: Callable[[FetchSession, int], None]) -> Steps[None]:
        """Add and change the request's partitions, then remove those that it forgets.

        Args:
            resize: Is told of each change in the number of partitions, and may close the session.
        """
        by_id = self.uses_topic_ids
        for topic in request.topics:
            key = topic.topic_id if by_id else topic.topic
            for wanted in topic.partitions:
                if self.is_closed:
                    return
                entry = self._entries.get((key, wanted.partition))
                if entry is None:
                    entry = self._entries[key, wanted.partition] = _Entry(self, key, wanted)
                    self._active[entry] = None
                    resize(self, 1)
                else:
                    entry.wanted = wanted
                    self._active[entry] = None
                yield 2
            yield 2
        for forgotten in request.forgotten_topics_data:
            key = forgotten.topic_id if by_id else forgotten.topic
            for index in forgotten.partitions:
                entry = self._entries.pop((key, index), None)
                if entry is not None:
                    entry.unwatch()
                    self._active.pop(entry, None)
                    resize(self, -1)
                yield 2
            yield 2

    def select(
        self, find_topic: Callable[[Any], ReplicatedTopic | None], scope: Hashable, now_ms: int
    ) -> Steps[tuple[list[WantedTopic], list[int]]]:
        """Watch the active partitions, and return them by topic with their read order, as `fetch._Fetch` keeps both.

        Args:
            scope: Everything beside the partitions on which the results depend. If it changes, all are active.
        """
        if scope != self._scope or now_ms - self._rechecked_ms >= RECHECK_MS:
            self._scope, self._rechecked_ms = scope, now_ms
            self._active.update(dict.fromkeys(self._entries.values()))
        self.has_changed = False
        topics: list[WantedTopic] = []
        places: dict[TopicKey, int] = {}
        order: list[int] = []
        for count, entry in enumerate(list(self._active), 1):
            at = places.get(entry.key)
            if at is None:
                at = places[entry.key] = len(topics)
                topics.append((find_topic(entry.key), entry.key, []))
            topic, _, wanted = topics[at]
            order.append(at * MAX_ITEMS + len(wanted))
            wanted.append(entry.wanted)
            index = entry.wanted.partition
            # The entry may have been forgotten, or the session closed, during a pause.
            if (
                entry.watched is None
                and topic
                and 0 <= index < len(topic.partitions)
                and entry in self._active
            ):
                entry.watched = topic.partitions[index]
                entry.watched.add_waiter(entry)
            if count % 64 == 0:
                yield 128
        return topics, order

    def was_idle(self, partition: Partition) -> bool:
        """Whether no transaction held back the partition when the current fetch began, so it needs no read barrier."""
        entry = self._entries.get(
            (partition.topic_id if self.uses_topic_ids else partition.topic, partition.index)
        )
        return entry is not None and entry.idle_log is partition.log

    def finish(self, results: list[FetchTopicResult], *, is_full: bool) -> Steps[list[FetchTopicResult]]:
        """Note the results of the selected partitions as sent, and return those that the response must have."""
        kept: list[FetchTopicResult] = []
        count = 0
        for topic in results:
            key = topic.topic_id if self.uses_topic_ids else topic.name
            changed = []
            for result in topic.partitions:
                entry = self._entries.get((key, result.partition))
                if entry is None or self._note(entry, result) or is_full:
                    changed.append(result)
                count += 1
                if count % 64 == 0:
                    yield 128
            if changed:
                kept.append(FetchTopicResult(topic.name, topic.topic_id, changed))
        return kept

    def _note(self, entry: _Entry, result: FetchPartitionResult) -> bool:
        """Return whether the consumer must get `result`, and make the partition idle if nothing more is to come."""
        before, entry.idle_log = entry.sent, None
        entry.sent = result.high_watermark, result.last_stable_offset, result.log_start_offset
        if result.records:
            self._active.pop(entry, None)
            self._active[entry] = None
            return True
        if result.error or result.preferred_read_replica != NO_NODE:
            return True
        # Below the high watermark there are records that did not fit, or that wait for a transaction's outcome.
        is_at_end = entry.wanted.fetch_offset >= result.high_watermark and result.last_stable_offset >= 0
        if is_at_end and entry.watched is not None:
            self._active.pop(entry, None)
            if result.last_stable_offset == result.high_watermark:
                entry.idle_log = entry.watched.log
        # Kafka ignores the last stable offset here, because its transaction markers also move the high watermark.
        return entry.sent != before
