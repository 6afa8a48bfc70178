"""The protocol state of one client connection: bytes become requests, and responses become bytes. Does no I/O.

Requests may be completed in any order, but their responses are released in request order, which is how pipelining
clients match them. The caller bounds its memory use by not reading from the socket while `should_pause` is true.

A request goes from WAITING to SENT, through COMPLETED if an earlier request is still waiting.

This module is compiled where a C compiler exists (`wire.native`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Final

import cython
from msgspec import Struct
from typing_extensions import Buffer

from wire.codec.header import ProtocolError, check_large_request, parse_request_header
from wire.codec.oversized_records import MostBytes, OversizedRecords
from wire.framing import (
    LARGE_FRAME_BYTES,
    LENGTH_SIZE,
    Allocate,
    FrameReader,
    LargeFrame,
    anonymous_memory,
    total_bytes,
)

__all__ = ("Connection", "ProtocolError", "Request", "RequestState")

DEFAULT_MAX_FRAME_BYTES: Final = 100 * 1024 * 1024
DEFAULT_MAX_PENDING_REQUESTS: Final = 256
DEFAULT_PAUSE_BYTES: Final = 8 * 1024 * 1024
REQUEST_OVERHEAD_BYTES: Final = 512
"""The memory of a pending request beside its bytes."""

_NO_BODY: Final = memoryview(b"")


def all_of_it(_: object) -> int:
    """The default for `most_bytes`: keep batches of any size."""
    return DEFAULT_MAX_FRAME_BYTES


class RequestState(Enum):
    WAITING = "waiting"
    COMPLETED = "completed"
    SENT = "sent"


# On Python 3.11, looking up an enum member takes as long as a function call.
_WAITING, _COMPLETED, _SENT = RequestState.WAITING, RequestState.COMPLETED, RequestState.SENT


class Request(Struct, eq=False):
    """A received request."""

    correlation: int
    """The request's position on its connection, from 0."""
    api_key: int
    api_version: int
    correlation_id: int
    """Chosen by the client, and returned in the response header."""
    client_id: str | None
    header_flexible: bool
    body: memoryview
    """A read-only view of the message after the header."""
    size_bytes: int
    """The size on the wire: length field, header and body."""
    state: RequestState = _WAITING
    answer: Sequence[Buffer] = ()
    held_bytes: int = 0
    """The request's part of `Connection.held_bytes`."""

    def release_body(self) -> None:
        """Drop the body once it is decoded, so that a long poll does not keep the receive buffer alive."""
        self.body = _NO_BODY

    def __repr__(self) -> str:
        return (
            f"<Request {self.correlation} api {self.api_key} v{self.api_version}"
            f" id {self.correlation_id} {self.state.value}>"
        )


@cython.final
@cython.cclass
class Connection:
    """The protocol state of one connection. If `receive` raises, the connection must be closed."""

    _reader: FrameReader
    _most_bytes: MostBytes
    _oversized: OversizedRecords | None  # scans the large frame that is arriving
    _pending: deque[Request]
    _next_correlation: cython.longlong
    _request_bytes: cython.longlong
    _answer_bytes: cython.longlong
    _max_pending: cython.longlong
    _resume_pending: cython.longlong
    _pause_bytes: cython.longlong
    _resume_bytes: cython.longlong
    _watcher: Callable[[], None] | None
    _watched_from_bytes: cython.longlong
    _held_bytes: cython.longlong
    _was_above: cython.bint
    _is_blocked: cython.bint

    def __init__(
        self,
        *,
        max_frame_bytes: int = DEFAULT_MAX_FRAME_BYTES,
        max_pending_requests: int = DEFAULT_MAX_PENDING_REQUESTS,
        pause_bytes: int = DEFAULT_PAUSE_BYTES,
        resume_bytes: int | None = None,
        allocate: Allocate = anonymous_memory,
        most_bytes: MostBytes = all_of_it,
    ) -> None:
        """Set the limits for one peer.

        Args:
            max_frame_bytes: The largest request.
            max_pending_requests: `should_pause` is true from this many unanswered requests on.
            pause_bytes: `should_pause` is true above this many `queued_bytes`. A frame that is still arriving does
                not count, so a larger one can get through.
            resume_bytes: `may_resume` needs `queued_bytes` at or below this; half of `pause_bytes` by default.
            allocate: Provides the memory for large requests.
            most_bytes: Returns a topic's largest batch size. Only the header of a larger batch is kept.
        """
        self._reader = FrameReader(max_frame_bytes, allocate)
        self._most_bytes = most_bytes
        self._oversized = None
        self._pending = deque()
        self._next_correlation = 0
        self._request_bytes = 0
        self._answer_bytes = 0
        self._max_pending = max_pending_requests
        self._resume_pending = max_pending_requests // 2
        self._pause_bytes = pause_bytes
        self._resume_bytes = pause_bytes // 2 if resume_bytes is None else resume_bytes
        self._held_bytes = 0
        self.watch_memory(0, None)

    def watch_memory(self, from_bytes: int, watcher: Callable[[], None] | None) -> None:
        """Call `watcher` after each change while `held_bytes` plus `announced_bytes` is or was above `from_bytes`."""
        self._watcher = watcher
        self._watched_from_bytes = from_bytes
        self._was_above = self._is_blocked = False

    def set_blocked(self, is_blocked: bool) -> None:
        """Make `should_pause` true, whatever this connection holds, or end that."""
        self._is_blocked = is_blocked

    def retain(self, request: Request, size_bytes: int) -> None:
        """Add memory that a waiting request's handler holds to `held_bytes`, until its response is released."""
        request.held_bytes += size_bytes
        self._held_bytes += size_bytes
        self._report()

    @cython.cfunc
    def _report(self) -> None:
        was_above = self._was_above
        self._was_above = self.held_bytes + self._reader.announced_bytes > self._watched_from_bytes
        if self._watcher is not None and (was_above or self._was_above):
            self._watcher()

    @property
    def held_bytes(self) -> int:
        """The memory of unsent responses, and of the pending requests that arrived during `watch_memory`."""
        return self._held_bytes + self._answer_bytes

    @property
    def announced_bytes(self) -> int:
        """See `FrameReader.announced_bytes`."""
        return self._reader.announced_bytes

    @property
    def received_requests(self) -> int:
        """The number of requests that have arrived in full."""
        return self._next_correlation

    def limit_frames(self, max_frame_bytes: int) -> None:
        """Change the size limit for later requests."""
        self._reader.set_limit(max_frame_bytes)

    @property
    def pending_requests(self) -> int:
        """The number of received requests whose responses have not been released."""
        return len(self._pending)

    @property
    def queued_bytes(self) -> int:
        """The size of the pending requests plus `unsent_bytes`."""
        return self._request_bytes + self._answer_bytes

    @property
    def unsent_bytes(self) -> int:
        """The size of the responses that have not been written to the socket."""
        return self._answer_bytes

    @property
    def holds_enough(self) -> bool:
        """Whether so much is unsent that no further request should be started."""
        return self._answer_bytes > self._pause_bytes

    @property
    def buffered_bytes(self) -> int:
        """The bytes of a frame that is still arriving."""
        return self._reader.buffered_bytes

    @property
    def should_pause(self) -> bool:
        """Whether the caller should stop reading from the socket."""
        return (
            self._request_bytes + self._answer_bytes > self._pause_bytes
            or len(self._pending) >= self._max_pending
            or self._is_blocked
        )

    @property
    def may_resume(self) -> bool:
        return (
            self._request_bytes + self._answer_bytes <= self._resume_bytes
            and len(self._pending) <= self._resume_pending
            and not self._is_blocked
        )

    def receive(self, data: Buffer) -> list[Request]:
        """Take bytes from the peer and return the requests that they complete. `data` must not be modified later.

        A large request is checked as soon as its first bytes arrive.

        Raises:
            FrameError: A length is invalid.
            ProtocolError: A header is malformed, or its API or version is not supported.
        """
        return self._taken(self._reader.feed(data))

    @property
    def large_frame(self) -> LargeFrame | None:
        """The large request that is arriving."""
        return self._reader.large

    @property
    def unwanted_bytes(self) -> int:
        """How many of the next bytes will be discarded. The caller may skip them and call `pass_over`."""
        large = self._reader.large
        return 0 if large is None else large.unwanted_bytes

    def pass_over(self, size: int) -> list[Request]:
        """Count `size` discarded bytes and return the request that they complete. Raises as `receive`."""
        return self._taken(self._reader.pass_over(size))

    def drop(self) -> None:
        """Release all requests and responses, because the connection has ended."""
        self._reader.drop()
        self._pending.clear()
        self._oversized = None

    @cython.cfunc
    def _taken(self, frames: list[memoryview]) -> list[Request]:
        large = self._reader.large
        if large is None:
            self._oversized = None
        else:
            check_large_request(large)
            if self._oversized is None or self._oversized.frame is not large:
                self._oversized = OversizedRecords(large, self._most_bytes)
            self._oversized.look()
        requests = []
        for frame in frames:
            header = parse_request_header(frame)
            size_bytes: cython.Py_ssize_t = len(frame) + LENGTH_SIZE
            request = Request(
                self._next_correlation,
                header.api_key,
                header.api_version,
                header.correlation_id,
                header.client_id,
                header.flexible,
                frame[header.size_bytes :],
                size_bytes,
            )
            self._next_correlation += 1
            self._request_bytes += size_bytes
            self._pending.append(request)
            requests.append(request)
            if self._watcher is not None:
                request.held_bytes = REQUEST_OVERHEAD_BYTES + (
                    size_bytes if len(frame) <= LARGE_FRAME_BYTES else 0
                )
                self._held_bytes += request.held_bytes
        if self._watcher is not None:
            self._report()
        return requests

    def complete(self, request: Request, buffers: Sequence[Buffer] | None) -> list[Buffer]:
        """Record the response to a request, and return the buffers that can now be written, in order.

        Args:
            request: A waiting request of this connection.
            buffers: The whole response frame, or None if the request has no response (Produce with acks=0).

        Raises:
            ValueError: The request is already completed, or belongs to another connection.
        """
        pending = self._pending
        place: cython.longlong = request.correlation - pending[0].correlation if pending else -1
        if request.state is not _WAITING or not 0 <= place < len(pending):
            raise ValueError(f"{request!r} does not wait for an answer")
        if pending[place] is not request:
            raise ValueError(f"{request!r} is another connection's")
        if buffers is not None:
            request.answer = buffers
            self._answer_bytes += total_bytes(buffers)
        request.body = _NO_BODY
        request.state = _COMPLETED
        out: list[Buffer] = []
        while pending and pending[0].state is _COMPLETED:
            first = pending.popleft()
            self._request_bytes -= first.size_bytes
            self._held_bytes -= first.held_bytes
            out.extend(first.answer)
            first.answer = ()
            first.state = _SENT
        if self._watcher is not None:
            self._report()
        return out

    def note_written(self, size_bytes: cython.longlong) -> None:
        """Record that `size_bytes` of the buffers from `complete` have been written to the socket."""
        if not 0 <= size_bytes <= self._answer_bytes:
            raise ValueError(f"{size_bytes} bytes written of {self._answer_bytes} handed out")
        self._answer_bytes -= size_bytes
        if self._watcher is not None:
            self._report()
