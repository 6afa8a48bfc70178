"""Fetch (key 1): respond at once if there is enough data, otherwise wait for the high watermark or LSO to move.

Partitions wake a waiting fetch. It polls only while a new leader has not yet committed in its term. A fetch in
a session (KIP-227) reads only the partitions that `broker.net.fetch_session` selects. The handler also authorizes
the topics, because those of a session are not in the request.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from broker.api.context import NodeContext
from broker.api.data import leader_hints
from broker.api.data.current_offsets import CurrentOffsets
from broker.api.data.fetch_partition import PartitionReader
from broker.metadata.cluster_view import NO_NODE
from broker.net.call import Call, Steps, Wait, stepwise
from broker.net.fetch_session import FetchSession, WantedTopic
from broker.net.fetch_session_cache import FINAL_EPOCH, INITIAL_EPOCH, NO_SESSION
from broker.net.read_ahead import Wanted
from storage.io.clock import Timer
from storage.io.disk import MAX_LOADS, ColdRead
from txn.participant.partition import Partition
from wire.acls import Operation, ResourceType
from wire.apis import APIS, MAX_ITEMS
from wire.codec.building import to_ms
from wire.codec.fetch_codec import (
    FIRST_WITH_SESSION,
    FIRST_WITH_TOPIC_ID,
    FetchPartitionResult,
    FetchTopicResult,
    encode_fetch_response,
)
from wire.errors import ErrorCode, KafkaError
from wire.records.cost import BUDGET_US
from wire.request_types import FetchRequest

LATE_MS = 4
"""An empty response is sent this long after `max_wait`. kafka-go truncates its deadline and would reconnect."""
UNSURE_MS = 5
REMOTE_WAIT_MS = 500
"""How long a fetch that would not wait at all waits for tiered storage, like Kafka's `remote.fetch.max.wait.ms`."""
_PARTITION_COST_US = 10
_AUTHORIZE_COST_US = 15
_NOT_READ = FetchPartitionResult(-1)
"""Holds a partition's place in the response, because partitions are not read in request order."""


@stepwise
def handle(node: NodeContext, call: Call, request: FetchRequest) -> Steps[None]:
    session, epoch = None, FINAL_EPOCH
    if call.version >= FIRST_WITH_SESSION and (request.session_epoch != FINAL_EPOCH or request.session_id):
        try:
            session, epoch = (yield from node.fetch_sessions.open(call, request)) or (None, epoch)
        except KafkaError as refused:
            _refuse(call, refused.code)
            return
    yield from _Fetch(node, call, request, session, epoch).start()


def may_read(node: NodeContext, call: Call, topic: str) -> bool:
    """Return whether the caller has Read on a topic. A denial is audited."""
    access, caller = node.access, call.caller
    if access.authorizer.allows(caller, Operation.READ, ResourceType.TOPIC, topic):
        return True
    access.audit.denied(caller, APIS[call.api_key].name, Operation.READ, ResourceType.TOPIC, topic)
    return False


def _refuse(call: Call, code: ErrorCode) -> None:
    call.stats.errors[code] += 1
    call.answer_raw(encode_fetch_response(call.version, call.correlation_id, [], error=code))


class _Fetch:
    """One Fetch request, from its arrival to its response."""

    __slots__ = (
        "_call",
        "_epoch",
        "_is_busy",
        "_is_confirmed",
        "_is_expired",
        "_is_stale",
        "_max_bytes",
        "_min_bytes",
        "_next",
        "_node",
        "_order",
        "_reader",
        "_request",
        "_rotates",
        "_session",
        "_timer",
        "_topics",
        "_view",
        "_wait_ms",
        "_watched",
        "_woken",
    )

    def __init__(
        self, node: NodeContext, call: Call, request: FetchRequest, session: FetchSession | None, epoch: int
    ) -> None:
        self._session = session
        self._epoch = epoch
        """The session's epoch, for as long as no later fetch has superseded this one."""
        self._node = node
        self._call = call
        self._request = request
        self._wait_ms = to_ms(request.max_wait)
        limits = node.config.limits
        allowed = min(request.max_bytes, limits.fetch_bytes)
        self._min_bytes = min(request.min_bytes, allowed)
        self._max_bytes = min(allowed, max(limits.fetch_answer_bytes, request.min_bytes))
        self._view = node.cluster
        self._reader = PartitionReader(node, call, request, session)
        self._timer: Timer | None = None
        self._watched: list[Partition] = []
        self._woken = False
        self._is_confirmed = False
        self._is_busy = False
        """A read is in progress, or the request has been answered."""
        self._is_stale = False
        """A partition may have grown since the last read visited it, because that read was paused."""
        self._is_expired = False
        self._topics: list[WantedTopic] = []
        self._order: list[int] = []
        """The read order, as topic index * MAX_ITEMS + entry index. Tuples would trigger garbage collections."""
        self._next: list[Wanted] = []
        """The positions to read ahead for the next fetch, starting with the partitions that did not fit in this
        one.
        """
        self._rotates = self._max_bytes < allowed

    def start(self) -> Steps[None]:
        if self._session is None:
            yield from self._select_requested()
        yield from self._read_or_wait()

    def _select_active(self, session: FetchSession) -> Steps[None]:
        if not session.is_closed and session.epoch == self._epoch:
            node = self._node
            find_topic = node.topics.get_by_id if session.uses_topic_ids else node.topics.get
            scope = (
                self._call.caller,
                node.access.authorizer.changes,
                self._reader.is_read_committed,
                self._reader.rack,
            )
            self._topics, self._order = yield from session.select(
                find_topic, scope, node.scheduler.monotonic_ms()
            )

    def _select_requested(self) -> Steps[None]:
        by_id = self._call.version >= FIRST_WITH_TOPIC_ID
        find_topic = self._node.topics.get_by_id if by_id else self._node.topics.get
        seen_by_topic: dict[Any, set[int]] = {}
        for at, wanted in enumerate(self._request.topics):
            key: Any = wanted.topic_id if by_id else wanted.topic
            entries: list[Any] = []
            seen = seen_by_topic.setdefault(key, set())
            for one in wanted.partitions:
                if one.partition not in seen:
                    seen.add(one.partition)
                    self._order.append(at * MAX_ITEMS + len(entries))
                    entries.append(one)
                yield 2
            self._topics.append((find_topic(key), key, entries))
            yield 2
        self._rotates = self._rotates and len(self._order) > 1
        if self._rotates:
            # The broker's limit caps the response, so rotate the order to keep later partitions from starving.
            start = self._call.correlation_id % len(self._order)
            self._order = self._order[start:] + self._order[:start]

    def _partitions(self) -> Iterator[Partition]:
        for topic, _, entries in self._topics:
            for one in entries:
                if topic is not None and 0 <= one.partition < len(topic.partitions):
                    yield topic.partitions[one.partition]

    def _read_or_wait(self) -> Steps[None]:
        reader, session = self._reader, self._session
        self._is_busy, self._is_stale = True, False
        if session is not None:
            yield from self._select_active(session)
        if reader.is_read_committed and (reader.current is None or reader.is_unsure):
            # A new leadership, such as that of a split's child, has to pass the read barrier too.
            reader.current = CurrentOffsets(self._node.read_barrier, self._view)
            yield from reader.current.for_fetch(self._partitions())
        results, size, final = yield from self._read()
        if reader.beyond_end and not self._is_confirmed:
            # OFFSET_OUT_OF_RANGE makes a consumer reset its position, so a deposed leader must not return it.
            self._is_confirmed = True
            if self._view.confirm_leadership(reader.beyond_end, self._confirmed):
                return
        # A closed session has no partitions either.
        is_over = session is not None and (not len(session) or session.epoch != self._epoch)
        has_enough = not reader.is_unsure and final
        if has_enough or is_over or self._is_expired or self._wait_ms <= 0:
            self._stop_waiting()
            if self._call.tenant is not None and size:
                self._call.retain(size)  # Encoding the response may pause too.
            yield from self._answer(results)
            return
        self._is_busy = False
        if self._timer is None:
            self._start_waiting()
        if reader.is_unsure:
            self._woken = True
            self._node.scheduler.call_later(UNSURE_MS, self._recheck)
        elif self._is_stale:
            self._wake()

    def _start_waiting(self) -> None:
        if self._session is not None:
            self._session.on_change = self._wake
            self._is_stale = self._session.has_changed
        else:
            self._watched += self._partitions()
            for partition in self._watched:
                partition.add_waiter(self._wake)
        self._timer = self._node.scheduler.call_later(self._wait_ms + LATE_MS, self._expired)
        self._call.on_abandoned = self._stop_waiting

    def _stop_waiting(self) -> None:
        if self._timer is None:
            return
        self._timer.cancel()
        self._timer = self._call.on_abandoned = None
        for partition in self._watched:
            partition.remove_waiter(self._wake)
        if self._session is not None and self._session.epoch == self._epoch:
            self._session.on_change = None

    def _wake(self) -> None:
        """Read again in the next event-loop iteration, once, however many partitions have grown."""
        if self._is_busy:
            self._is_stale = True
        elif not self._woken:
            self._woken = True
            self._node.scheduler.call_soon(self._recheck)

    def _confirmed(self) -> None:
        self._is_busy = False
        self._recheck()

    def _expired(self) -> None:
        self._is_expired = True
        self._recheck()

    def _recheck(self) -> None:
        self._woken = False
        if not self._is_busy and not self._call.abandoned:
            self._call.run(self._read_or_wait())

    def _read(self) -> Steps[tuple[list[FetchTopicResult], int, bool]]:
        """Read all partitions. Returns the results, their record bytes, and whether to respond at once."""
        left = self._max_bytes
        if self._call.tenant is not None:
            left = min(left, max(1, self._call.tenant.spare_bytes()))
        size = available = 0
        final = self._reader.is_unsure = self._reader.has_remote_records = False
        is_watching = self._session is not None or bool(self._watched)
        authorizer = self._node.access.authorizer
        is_restricted = authorizer.enabled and authorizer.restricts(self._call.caller)
        denied: set[int] = set()
        meter = self._call.meter
        by_id = self._call.version >= FIRST_WITH_TOPIC_ID
        topics: list[FetchTopicResult] = []
        slots: list[list[FetchPartitionResult]] = []
        for at, (topic, key, entries) in enumerate(self._topics):
            if is_restricted:
                # An unknown id has no name to authorize, and reveals nothing.
                if (topic is not None or not by_id) and not may_read(
                    self._node, self._call, topic.name if topic else key
                ):
                    denied.add(at)
                yield _AUTHORIZE_COST_US  # Nothing has been read yet, so nothing can go stale.
            slots.append([_NOT_READ] * len(entries))
            topics.append(FetchTopicResult("" if by_id else key, key if by_id else None, slots[-1]))
            if at % 256 == 255:
                self._is_stale = self._is_stale or not is_watching
                yield 512
        unread: list[Wanted] = []
        read: list[Wanted] = []
        self._reader.sent = []
        for place in self._read_first():
            at, number = divmod(place, MAX_ITEMS)
            meter.spent_us += _PARTITION_COST_US
            if meter.spent_us >= BUDGET_US:
                self._is_stale = self._is_stale or not is_watching
                yield from self._pause(0, size)
            topic, _, entries = self._topics[at]
            if at in denied:
                index = entries[number].partition
                slots[at][number] = FetchPartitionResult(index, ErrorCode.topic_authorization_failed)
                final = True
                continue
            loads = 0
            while True:
                try:
                    one = self._reader.read(
                        topic, entries[number], left, first=size == 0, cached_only=loads < MAX_LOADS
                    )
                    break
                except ColdRead as cold:
                    load = cold.load
                loads += 1
                self._is_stale = self._is_stale or not is_watching
                yield from self._pause(load, size)
            result = slots[at][number] = one.result
            redirected = result.preferred_read_replica != NO_NODE
            final = final or redirected or result.error is not ErrorCode.none
            size += one.size_bytes
            available += one.available_bytes
            # If the response limit cut one partition short, no other batch fits either.
            left = 0 if one.is_cut else left - one.size_bytes
            if one.next is not None:
                (read if one.size_bytes else unread).append(one.next)
        self._next = unread + read
        final = final or self._reader.has_remote_records
        if self._reader.awaits_remote and (self._wait_ms <= 0 or self._min_bytes <= 0):
            self._wait_ms, self._min_bytes = REMOTE_WAIT_MS, 1
        return topics, size, final or available >= self._min_bytes or (self._session is None and not topics)

    def _pause(self, step: int | Wait, read_bytes: int) -> Steps[None]:
        self._call.retain(read_bytes)
        yield step
        self._call.retain(-read_bytes)

    def _read_first(self) -> Sequence[int]:
        """Return the read order, with the partitions that were read ahead first."""
        ahead = self._call.read_ahead
        if ahead is None or ahead.is_empty or not self._rotates:
            return self._order

        def is_kept(place: int) -> bool:
            at, number = divmod(place, MAX_ITEMS)
            topic, _, entries = self._topics[at]
            index = entries[number].partition
            return (
                topic is not None and 0 <= index < len(topic.partitions) and topic.partitions[index] in ahead
            )

        return sorted(self._order, key=is_kept, reverse=True)

    def _answer(self, results: list[FetchTopicResult]) -> Steps[None]:
        call = self._call
        session = self._session
        if session is not None:
            if session.epoch != self._epoch:
                _refuse(call, ErrorCode.invalid_fetch_session_epoch)
                return
            results = yield from session.finish(results, is_full=self._request.session_epoch == INITIAL_EPOCH)
        for partition, size in self._reader.sent:
            partition.bytes_out += size
        failed = [one for topic in results for one in topic.partitions if one.error]
        hinted = []
        for one in failed:
            call.stats.errors[one.error] += 1
            if one.leader_id != NO_NODE:
                hinted.append(one)
            yield 1
        endpoints = leader_hints.endpoints(self._view, call.caller.listener, hinted) if hinted else ()
        encode = partial(
            encode_fetch_response,
            call.version,
            call.correlation_id,
            results,
            session_id=NO_SESSION if session is None else session.id,
            node_endpoints=endpoints,
        )
        call.answer_encoded(encode, len(results) + len(self._order))
        if call.read_ahead is not None:
            call.read_ahead.plan(
                self._next, self._node.config.limits.fetch_answer_bytes, self._node.read_ahead_budget
            )
