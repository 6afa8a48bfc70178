"""One request in progress: what a handler receives beside the decoded message, and how it responds.

A handler whose work grows with the request or with the broker's state must not do it all at once. It has three tools:

* Pass a generator as an array of `Call.answer`, at any depth. It is consumed in slices.
* Be a generator itself (`stepwise`) and yield the estimated cost of each item.
* Run a long pure function in a worker thread (`Call.compute`).

Other requests run between the slices, so state that was read before a yield may have changed after it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from functools import partial, wraps
from types import GeneratorType
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from msgspec import Struct, field
from typing_extensions import Buffer

from broker.monitoring.requests import ApiStats
from broker.net.pacing import Pacer, Step
from broker.net.read_ahead import ReadAhead
from broker.net.tenants import Tenant
from broker.security.caller import Caller
from broker.security.login import Login
from broker.security.visibility import UNRESTRICTED, Visibility
from storage.io.histogram import stopwatch
from wire import codec
from wire.admin import private_api
from wire.admin.private_answer import Answer
from wire.errors import KafkaError
from wire.records.cost import BUDGET_US, Meter, TooExpensiveError

T = TypeVar("T")
Context = TypeVar("Context")
P = ParamSpec("P")

Deliver = Callable[["Call", Sequence[Buffer] | None], None]
"""Receives the call as an argument. A closure over the call would make a reference cycle for each request."""
Wait = Callable[[Step], object]
"""Starts something and calls the given function when it has finished."""
Steps = Generator[int | Wait, None, T]
"""Work that can be paused. It yields an estimated cost in microseconds, or something to wait for."""
Fields = dict[str, Any]
"""A response, or one of its nested messages."""
Rewrite = Callable[["Call", Sequence[Buffer]], Steps[Sequence[Buffer]]]

ENTITY_COST_US: Final = 12
"""Looking up, building and encoding one nested message of a response."""
ENTITY_BYTES: Final = 256
"""The memory of one nested message of a request or a response."""
_RETAINED_AT_ONCE: Final = 128
INLINE_RESPONSE_ENTITIES: Final = 1_000
"""A response with more nested messages than this is encoded in a worker thread."""

PRUNE_CALLS: Final = 16
"""`OpenCalls` forgets its answered calls when it has this many, or twice as many as were left last time."""
_NESTING: Final = frozenset({dict, list, GeneratorType})


class History(Struct, eq=False):
    """What a connection's earlier requests tell about the state of its client."""

    is_librdkafka: bool = False
    """According to its ApiVersions request."""
    fetch_offsets: dict[Hashable, int] = {}
    """By partition, the offsets of the last Fetch, where it named the current leader epoch."""
    misdirected_list_offsets: int = 0
    """How many ListOffsets requests in a row asked only for partitions that other nodes lead."""
    on_disconnect: dict[object, Callable[[], object]] = {}
    """By share session that the connection has opened: what closes it."""


class Call(Struct, eq=False):
    """A request that must get exactly one of `answer`, `answer_raw` and `answer_nothing`."""

    api_key: int
    version: int
    correlation_id: int
    client_id: str
    caller: Caller
    _deliver: Deliver
    disconnect: Callable[[str], None]
    """Closes the connection with the given reason, for failures that the response cannot express."""
    _pacer: Pacer
    meter: Meter
    """The work that the connection has done in this event-loop iteration. It belongs to the pacer."""
    size_bytes: int = 0
    """The size of the request on the wire."""
    read_ahead: ReadAhead | None = None
    """The connection's read-ahead cache, used by Fetch."""
    first_sequences: dict[Hashable, int] = {}
    """The connection's batches that may have to be retried, used by Produce."""
    stats: ApiStats = field(default_factory=ApiStats)
    """The counters of this request's API. A handler that uses `answer_raw` counts its error codes itself."""
    login: Login | None = None
    """The connection's SASL state; None if its listener does not use SASL."""
    tenant: Tenant | None = None
    """None if the caller is exempt from shares."""
    history: History = field(default_factory=History)
    started_s: float = field(default_factory=stopwatch)
    visibility: Visibility = UNRESTRICTED
    """Which names the caller may see. For handlers that report on the whole node or cluster."""
    rewrites: tuple[Rewrite, ...] = ()
    """Applied in order to the encoded response; see `broker.net.gate`."""
    answered: bool = False
    abandoned: bool = False
    """The connection is gone. The handler may stop, because its response would be dropped."""
    on_abandoned: Step | None = None
    """Set by a handler whose wait the client can make arbitrarily long."""
    _built: int = 0
    """The nested messages of the response so far."""
    charge_time: Callable[[float], None] | None = None
    """Counts milliseconds against the caller's request time quota. Set for SealogSnapshot, if quotas apply."""

    @property
    def client_host(self) -> str:
        return self.caller.host

    def retain(self, size_bytes: int) -> None:
        """Charge a tenant for memory that the handler holds while it pauses. At the limit, the call is abandoned."""
        self._pacer.retain(self, size_bytes)

    # Pausing.

    def hold(self) -> None:
        """Make the connection's next request wait until `release`, so that requests take effect in order."""
        self._pacer.held.add(self)

    def release(self, step: Step) -> None:
        """Continue with `step` in a later event-loop iteration, unless the connection is lost first."""
        self._pacer.release(self, step)

    def run(self, steps: Steps[None]) -> None:
        """Run `steps`, pausing whenever they wait or the connection has used its budget."""
        meter, tenant = self.meter, self.tenant
        # A tenant's work is measured too, because a hostile request can cost far more than its estimate.
        began_ms = tenant.access.stopwatch_ms() - meter.spent_us / 1_000 if tenant is not None else 0
        for step in steps:
            if tenant is not None:
                meter.spent_us = max(meter.spent_us, int((tenant.access.stopwatch_ms() - began_ms) * 1_000))
            if isinstance(step, int):
                meter.spent_us += step
                if meter.spent_us < BUDGET_US:
                    continue
                self.hold()
                self.release(partial(self.run, steps))
            else:
                self._pacer.held.add(self)
                step(partial(self._pacer.release, self, partial(self.run, steps)))
            return
        if tenant is not None:
            meter.spent_us = max(meter.spent_us, int((tenant.access.stopwatch_ms() - began_ms) * 1_000))

    def through_tunnel(self, send: Callable[[Callable[[T], None]], None], done: Callable[[T], None]) -> None:
        """Call `send(done)` as soon as the caller may have another request on its way to the controller."""
        tenant = self._pacer.tenant
        if tenant is None:
            send(done)
        else:
            tenant.tunnels.run(self._pacer, send, done)

    def compute(self, work: Callable[[Meter | None], T]) -> Steps[T]:
        """Return `work(meter)`, or, if that raises `TooExpensiveError`, `work(None)` from a worker thread."""
        try:
            return work(self.meter)
        except TooExpensiveError:
            pass
        return (yield from self.in_worker(partial(work, None)))

    def in_worker(self, work: Callable[[], T]) -> Steps[T]:
        """Return the result of `work`, which runs in a worker thread and must not touch the broker's state."""
        outcomes: list[Callable[[], T | KafkaError]] = []

        def start(resume: Step) -> None:
            def done(outcome: Callable[[], T | KafkaError]) -> None:
                outcomes.append(outcome)
                resume()

            pacer, job = self._pacer, partial(_error_as_result, work)
            if pacer.tenant is None:
                pacer.offload(job, done)
            elif not self.abandoned:
                timed_job, charge = pacer.tenant.timed(self.client_id, job, done)
                pacer.tenant.workers.run(pacer, partial(pacer.offload, timed_job), charge)

        yield start
        result = [outcomes.pop()()]
        if isinstance(result[0], KafkaError):
            raise result.pop()  # type: ignore[misc]  # popped, or this frame and the traceback would form a cycle
        return result[0]

    # Responding.

    def confirm_before_answer(self, confirm: Callable[[Callable[[Exception | None], None]], None]) -> None:
        """Hold the response back until `confirm` reports success. If it reports an error, close the connection."""
        deliver = self._deliver

        def deliver_when_confirmed(call: Call, buffers: Sequence[Buffer] | None) -> None:
            # A closed connection is no longer charged for its response, so the wait must not keep it.
            held = list(buffers or ())
            call.on_abandoned = held.clear
            buffers = held if buffers is not None else None
            confirm(lambda error: deliver(call, buffers) if error is None else call.disconnect(str(error)))

        self._deliver = deliver_when_confirmed

    def answer(self, **fields: Any) -> None:
        """Respond with these fields, as `codec.build` takes them.

        A nested message is a dict, and an array of them is a list or a generator; a tuple holds only plain values.
        Generators are consumed depth first, over as many event-loop iterations as they need. They may yield None for
        an item that is left out.
        """
        if _NESTING.isdisjoint(map(type, fields.values())):
            if code := fields.get("error_code"):
                self.stats.errors[code] += 1
            self.answer_raw([codec.respond(self.api_key, self.version, self.correlation_id, **fields)])
        else:
            self.run(self._answer_in_steps(fields))

    def _answer_in_steps(self, fields: Fields) -> Steps[None]:
        entities = yield from self._consume(fields)
        encode = partial(codec.respond, self.api_key, self.version, self.correlation_id, **fields)
        self.answer_encoded(encode, entities)

    def answer_encoded(self, encode: Callable[[], bytes | Sequence[Buffer]], entities: int) -> None:
        """Respond with the frame that `encode` returns. It runs in a worker thread if `entities` is large."""
        if entities > INLINE_RESPONSE_ENTITIES:
            self.run(self._encode_in_worker(encode))
        else:
            frame = encode()
            self.answer_raw([frame] if isinstance(frame, bytes) else frame)

    def _encode_in_worker(self, encode: Callable[[], bytes | Sequence[Buffer]]) -> Steps[None]:
        frame = yield from self.in_worker(encode)
        self.answer_raw([frame] if isinstance(frame, bytes) else frame)

    def _consume(self, message: Fields) -> Steps[int]:
        """Replace the generators in a message by lists, count its errors, and return the number of nested messages."""
        if code := message.get("error_code"):
            self.stats.errors[code] += 1
        entities = 0
        for name, value in message.items():
            if type(value) is dict:
                entities += 1 + (yield from self._consume(value))
            elif type(value) in _NESTING:
                items = message[name] = []
                for item in value:
                    if type(item) is dict:
                        entities += 1 + (yield from self._consume(item))
                    if item is not None:
                        items.append(item)
                        self._built += 1
                        if not self._built % _RETAINED_AT_ONCE:
                            self.retain(_RETAINED_AT_ONCE * ENTITY_BYTES)
                    yield 2 if item is None else ENTITY_COST_US
        return entities

    def answer_raw(self, buffers: Sequence[Buffer]) -> None:
        """Respond with an encoded frame."""
        assert not self.answered, f"second response to a request of API {self.api_key}"
        self.answered = True
        self._deliver(self, buffers)

    def answer_private(self, response: Answer | KafkaError) -> None:
        """Respond to a request of one of sealog's own APIs."""
        if isinstance(response, KafkaError):
            response = Answer(error=int(response.code), message=response.message)
        if response.error:
            self.stats.errors[response.error_code] += 1
        self.answer_raw([private_api.encode_response(self.correlation_id, response)])

    def answer_nothing(self) -> None:
        """Finish a request that has no response (Produce with acks=0)."""
        assert not self.answered, f"second response to a request of API {self.api_key}"
        self.answered = True
        self._deliver(self, None)


class OpenCalls:
    """The calls that wait for one leader, whose connections must be closed if it is deposed (C2)."""

    def __init__(self) -> None:
        self._calls: dict[Call, None] = {}
        self._prune_at = 0

    def __contains__(self, call: Call) -> bool:
        return call in self._calls

    def add(self, call: Call) -> None:
        if len(self._calls) >= self._prune_at:
            self._calls = {one: None for one in self._calls if not (one.answered or one.abandoned)}
            self._prune_at = max(PRUNE_CALLS, 2 * len(self._calls))
        self._calls[call] = None

    def disconnect(self, reason: str) -> None:
        calls, self._calls = self._calls, {}
        for call in calls:
            if not call.answered and not call.abandoned:
                call.disconnect(reason)


def _error_as_result(work: Callable[[], T]) -> T | KafkaError:
    """Return an expected error without its tracebacks, whose frames would keep large buffers alive."""
    try:
        return work()
    except KafkaError as error:
        error.__context__ = None
        return error.with_traceback(None)


def stepwise(
    steps: Callable[Concatenate[Context, Call, P], Steps[None]],
) -> Callable[Concatenate[Context, Call, P], None]:
    """Turn a generator function into a handler that is driven by `Call.run`."""

    @wraps(steps)
    def handle(context: Context, call: Call, /, *args: P.args, **kwargs: P.kwargs) -> None:
        call.run(steps(context, call, *args, **kwargs))

    return handle


def error_fields(error: KafkaError | None) -> Fields:
    """Return the error code and the error message of a result."""
    return {"error_code": error.code, "error_message": error.message} if error else {"error_message": None}


def once_each(
    items: Iterable[T], build: Callable[[T], Any], key: Callable[[T], Hashable] | None = None
) -> Iterator[Any]:
    """An array for `Call.answer` with `build(item)` for the first of equal items, so that repeating one is cheap."""
    seen: set[Hashable] = set()
    for item in items:
        identity = item if key is None else key(item)
        if identity in seen:
            yield None
        else:
            seen.add(identity)
            yield build(item)
