"""The fetch sessions of one node (KIP-227), with Kafka's rules for epochs and eviction."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection
from typing import Final
from uuid import UUID

from broker.net.call import Call, Steps
from broker.net.fetch_session import FetchSession
from storage.io.clock import Scheduler
from txn.ledger import Ledger, Resource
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
_SESSIONS, _PARTITIONS = Resource.FETCH_SESSIONS, Resource.FETCH_SESSION_PARTITIONS


class FetchSessionCache:
    """A consumer that gets no session, or loses it, falls back to full fetches.

    Args:
        ledger: Limits the number of sessions, and of the partitions in them.
        new_uuid: The source of session ids, which must not repeat after a restart.
    """

    def __init__(self, scheduler: Scheduler, ledger: Ledger, new_uuid: Callable[[], UUID]) -> None:
        self._scheduler = scheduler
        self._ledger = ledger
        self._new_uuid = new_uuid
        self._sessions: OrderedDict[int, FetchSession] = OrderedDict()
        """By id, the least recently used first."""

    @property
    def partitions(self) -> int:
        """The number of partitions in all sessions."""
        return self._ledger.total(_PARTITIONS)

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
        if session is not None and session.owner != call.caller.owner:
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

    def evict(self, owner: str) -> int:
        """Close all sessions of an owner, and return their number."""
        sessions = self._of(owner)
        for session in sessions:
            self._close(session)
        return len(sessions)

    def _of(self, owner: str) -> list[FetchSession]:
        return [one for one in self._sessions.values() if one.owner == owner]

    def _create(self, call: Call, size: int, by_id: bool) -> FetchSession | None:
        ledger, owner = self._ledger, call.caller.owner
        if size > ledger.limit(_PARTITIONS) or not ledger.limit(_SESSIONS):
            return None
        now_ms = self._scheduler.monotonic_ms()
        needs = (_SESSIONS, owner, 1), (_PARTITIONS, owner, size)
        while lacking := [need for need in needs if ledger.room(*need[:2]) < need[2]]:
            call.meter.spent_us += len(self._sessions) // 8
            is_at_share = any(ledger.exceeds_share(*need) for need in lacking)
            victim = _victim(self._of(owner) if is_at_share else self._sessions.values(), size, now_ms)
            if victim is None:
                ledger.refusal(*lacking[0])
                return None
            self._close(victim)
        session_id = NO_SESSION
        while session_id == NO_SESSION or session_id in self._sessions:
            session_id = self._new_uuid().int & 0x7FFF_FFFF
        session = self._sessions[session_id] = FetchSession(session_id, owner, by_id, now_ms)
        ledger.charge(_SESSIONS, owner, 1)
        return session

    def _resize(self, session: FetchSession, change: int) -> None:
        refusal = self._ledger.refusal(_PARTITIONS, session.owner, change)
        self._ledger.charge(_PARTITIONS, session.owner, change)
        # The second limit is that of a full fetch.
        if refusal or len(session) > MAX_ITEMS:
            self._close(session)

    def _close(self, session: FetchSession) -> None:
        del self._sessions[session.id]
        self._ledger.charge(_SESSIONS, session.owner, -1)
        self._ledger.charge(_PARTITIONS, session.owner, -len(session))
        session.close()


def _victim(sessions: Collection[FetchSession], size: int, now_ms: int) -> FetchSession | None:
    """Return the session that must make room for a new one of `size` partitions, if any."""
    oldest = next(iter(sessions), None)
    if oldest is None or now_ms - oldest.used_ms > EVICTION_MS:
        return oldest
    mature = (one for one in sessions if one.used_ms - one.created_ms > EVICTION_MS)
    smallest = min(mature, key=len, default=None)
    return smallest if smallest is not None and len(smallest) < size else None
