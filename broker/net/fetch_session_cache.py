"""The fetch sessions of one node (KIP-227), with Kafka's rules for epochs and eviction."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final
from uuid import UUID

from broker.config.broker_config import BrokerConfig
from broker.net.call import Call, Steps
from broker.net.fetch_session import FetchSession
from storage.io.clock import Scheduler
from wire.apis import MAX_ITEMS
from wire.codec.fetch_codec import FIRST_WITH_TOPIC_ID
from wire.errors import ErrorCode, KafkaError
from wire.request_types import FetchRequest

NO_SESSION: Final = 0
FINAL_EPOCH, INITIAL_EPOCH = -1, 0
"""Both make a full fetch and close the session that it names, if any. The second asks for a new session."""
EVICTION_MS: Final = 120_000
"""As in Kafka: a session can be evicted if it is unused for this long, or has been in use for this long."""
_MAX_NAME_CHARS: Final = 249


class FetchSessionCache:
    """A consumer that gets no session, or loses it, falls back to full fetches.

    Args:
        config: Gives the limits for the number of sessions, and of the partitions in them.
        new_uuid: The source of session ids, which must not repeat after a restart.

    Attributes:
        partitions: The number of partitions in all sessions.
    """

    def __init__(self, scheduler: Scheduler, config: BrokerConfig, new_uuid: Callable[[], UUID]) -> None:
        self._scheduler = scheduler
        self._slots = config.max_incremental_fetch_session_cache_slots
        self._max_partitions = config.limits.fetch_session_partitions
        self._new_uuid = new_uuid
        self._sessions: OrderedDict[int, FetchSession] = OrderedDict()
        """By id, the least recently used first."""
        self.partitions = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, call: Call, request: FetchRequest) -> Steps[tuple[FetchSession, int] | None]:
        """Apply a request to its session.

        Returns:
            The session and its epoch after this request, or None to serve the request's partitions without one.

        Raises:
            KafkaError: FETCH_SESSION_ID_NOT_FOUND, also for another principal's session, INVALID_FETCH_SESSION_EPOCH
                or FETCH_SESSION_TOPIC_ID_ERROR.
        """
        by_id = call.version >= FIRST_WITH_TOPIC_ID
        session = self._sessions.get(request.session_id)
        if session is not None and session.principal != call.caller.principal:
            session = None
        # No topic has such a name, and keeping it would take memory that the partition limit does not count.
        is_oversized = not by_id and any(len(topic.topic) > _MAX_NAME_CHARS for topic in request.topics)
        is_full = request.session_epoch in (FINAL_EPOCH, INITIAL_EPOCH)
        if session is not None and (is_full or is_oversized):
            self._close(session)
            session = None
        if is_full:
            if request.session_epoch == INITIAL_EPOCH and not is_oversized:
                session = self._create(call, sum(len(topic.partitions) for topic in request.topics), by_id)
            if session is None:
                return None
        elif session is None:
            raise KafkaError(ErrorCode.fetch_session_id_not_found)
        elif request.session_epoch != session.epoch:
            raise KafkaError(ErrorCode.invalid_fetch_session_epoch)
        elif session.uses_topic_ids != by_id:
            raise KafkaError(ErrorCode.fetch_session_topic_id_error)
        else:
            session.next_epoch(self._scheduler.monotonic_ms())
            self._sessions.move_to_end(session.id)
        epoch = session.epoch
        yield from session.update(request, self._resize)
        if session.is_closed:
            if is_full:
                return None
            raise KafkaError(ErrorCode.fetch_session_id_not_found)
        if not is_full and not len(session):
            self._close(session)
            return None
        return session, epoch

    def _create(self, call: Call, size: int, by_id: bool) -> FetchSession | None:
        if size > self._max_partitions:
            return None
        now_ms = self._scheduler.monotonic_ms()
        while len(self._sessions) >= self._slots or self.partitions + size > self._max_partitions:
            call.meter.spent_us += len(self._sessions) // 8
            victim = self._victim(size, now_ms)
            if victim is None:
                return None
            self._close(victim)
        session_id = NO_SESSION
        while session_id == NO_SESSION or session_id in self._sessions:
            session_id = self._new_uuid().int & 0x7FFF_FFFF
        session = self._sessions[session_id] = FetchSession(session_id, call.caller.principal, by_id, now_ms)
        return session

    def _victim(self, size: int, now_ms: int) -> FetchSession | None:
        """Return the session that must make room for a new one of `size` partitions, if any."""
        oldest = next(iter(self._sessions.values()), None)
        if oldest is None or now_ms - oldest.used_ms > EVICTION_MS:
            return oldest
        mature = (one for one in self._sessions.values() if one.used_ms - one.created_ms > EVICTION_MS)
        smallest = min(mature, key=len, default=None)
        return smallest if smallest is not None and len(smallest) < size else None

    def _resize(self, session: FetchSession, change: int) -> None:
        self.partitions += change
        # The second limit is that of a full fetch.
        if self.partitions > self._max_partitions or len(session) > MAX_ITEMS:
            self._close(session)

    def _close(self, session: FetchSession) -> None:
        del self._sessions[session.id]
        self.partitions -= len(session)
        session.close()
