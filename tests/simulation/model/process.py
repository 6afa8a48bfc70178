"""The environment of the product's state machines: an event loop, and a Raft group as its leader sees it.

A process is deterministic. It changes only in `handle`, and affects the rest of the world only through `output`.
"""

from __future__ import annotations

import enum
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.simulation.model.fingerprint import Position, Round, fingerprint
from tests.simulation.model.oracle import EXCUSED, Fact, View
from txn.participant.participant import ORPHAN_CHECK_MS
from wire.errors import ErrorCode

Input = tuple[Any, ...]
"""The name of a method of the process, and its arguments."""
Callback = Callable[[Exception | None], None]

START_MS = 1_000
MAX_IDLE_FIRINGS = 8
"""A periodic timer that has had no effect for this many periods has none to come."""


class Address(NamedTuple):
    name: int | str
    """A Raft group (`Scope.id`), a client, or a place that clients write to: "t0" is partition 0 of topic t."""
    term: int = 0
    """For a reply: the leader that sent the request."""


class Envelope(NamedTuple):
    to: Address
    sender: Address
    message: Any


class Request(NamedTuple):
    """A client's request. A retry has the same number."""

    number: int
    kind: str
    transactional_id: str
    producer: tuple[int, int]
    v2: bool
    arguments: tuple[Any, ...]


class Response(NamedTuple):
    number: int
    code: ErrorCode
    result: Any = None


class Delay(enum.IntEnum):
    """The kinds of timers, in the order in which they fire if nothing else can happen."""

    LINGER = 0
    RETRY = 1
    CLIENT = 2
    DEADLINE = 3
    ORPHAN_CHECK = 4


@dataclass(slots=True)
class Output:
    sent: list[Envelope] = field(default_factory=list)
    facts: list[Fact] = field(default_factory=list)
    log_requests: int = 0
    """The number of appends and barriers."""
    local_messages: list[Any] = field(default_factory=list)
    """Those that the process has sent to itself."""
    disconnects: bool = False
    """The client's requests that are still in the network will never arrive."""

    def __bool__(self) -> bool:
        return bool(self.sent or self.log_requests or self.local_messages)


class Timer:
    def __init__(self, loop: Loop, delay_ms: int, callback: Callable[..., None], arguments: tuple) -> None:
        self.loop = loop
        self.name = getattr(callback, "func", callback).__qualname__
        self.delay_ms = int(delay_ms)
        self.callback = callback
        self.arguments = arguments

    @property
    def kind(self) -> Delay:
        if self.delay_ms == ORPHAN_CHECK_MS and "orphan" in self.name:
            return Delay.ORPHAN_CHECK
        return Delay.RETRY if self.delay_ms < 500 else Delay.DEADLINE

    def cancel(self) -> None:
        if self in self.loop.timers:
            self.loop.timers.remove(self)


class Loop:
    """A `Scheduler` whose timers fire in any order. Its clock moves only when a deadline is made to pass."""

    def __init__(self) -> None:
        self.clock_ms = START_MS
        self.timers: list[Timer] = []
        self.ready: list[tuple[Callable[..., None], tuple]] = []

    def now_ms(self) -> int:
        return self.clock_ms

    monotonic_ms = now_ms

    def call_soon(self, callback: Callable[..., None], *arguments: Any) -> None:
        self.ready.append((callback, arguments))

    def call_later(self, delay_ms: int, callback: Callable[..., None], *arguments: Any) -> Timer:
        timer = Timer(self, delay_ms, callback, arguments)
        self.timers.append(timer)
        self.timers.sort(key=lambda one: one.name)
        return timer

    def run_ready(self) -> None:
        while self.ready:
            callback, arguments = self.ready.pop(0)
            callback(*arguments)


class Process(ABC):
    """A client, or the leader of a Raft group for one term."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.loop = Loop()
        self.output = Output()

    def handle(self, step: Input) -> Output:
        """Run one input, and the event-loop iterations that follow from it."""
        getattr(self, step[0])(*step[1:])
        if step[0] != "receive_in_batch":
            self.loop.run_ready()
        output, self.output = self.output, Output()
        return output

    def send(self, to: Address, message: Any) -> None:
        self.output.sent.append(Envelope(to, self.address, message))

    def report(self, *fact: Hashable) -> None:
        """Tell the oracle."""
        self.output.facts.append(fact)

    def fingerprint(self) -> bytes:
        return fingerprint(self)

    @abstractmethod
    def view(self) -> View:
        """Return the part of the state that the oracle checks."""

    def steps(self) -> list[Input]:
        """Return what will happen without a message or a timer."""
        return [("resume",)] if self.loop.ready else []

    def timers(self) -> list[tuple[Delay, Input]]:
        names = [timer.name for timer in self.loop.timers]
        return [
            (timer.kind, ("fire", timer.name, index - names.index(timer.name)))
            for index, timer in enumerate(self.loop.timers)
        ]

    # Inputs.

    @abstractmethod
    def receive(self, envelope: Envelope) -> None:
        """Handle a message from another process."""

    def receive_in_batch(self, envelope: Envelope) -> None:
        """Like `receive`, but the next input arrives in the same event-loop iteration."""
        self.receive(envelope)

    def resume(self) -> None:  # noqa: B027 - `handle` does the work
        """Only run the callbacks that are ready."""

    def fire(self, name: str, occurrence: int) -> None:
        """Fire a timer. If it only counts a period and sets itself again, go on until it does something."""
        loop = self.loop
        named = [one for one in loop.timers if one.name == name]
        if occurrence >= len(named):
            return  # An earlier timer of the same action has cancelled it.
        timer: Timer | None = named[occurrence]
        kind = timer.kind
        for _ in range(MAX_IDLE_FIRINGS):
            others = [one for one in loop.timers if one is not timer]
            loop.timers = others.copy()
            if kind is Delay.DEADLINE:
                loop.clock_ms += timer.delay_ms
                self.report(*EXCUSED)
            timer.callback(*timer.arguments)
            loop.run_ready()
            timer = next((one for one in loop.timers if one.name == name and one not in others), None)
            if self.output or timer is None:
                return


class Leader(Process):
    """The leader of a Raft group, from the time at which it has committed an entry of its term.

    Its log is a committed prefix, which the subclass keeps only as a state, and a `tail`. The first `replicated`
    entries of the tail survive a failover unless it begins a loss term (docs/raft.md, "Detecting lost writes").
    """

    def __init__(self, group: int, term: int, loss_term: int) -> None:
        super().__init__(Address(group, term))
        self.term = term
        self.loss_term = loss_term
        self.committed = Position(1)
        self.tail: list[Any] = []
        self.replicated = 0
        self.completed_round = Round(0)
        self._barriers: list[tuple[int, Callback]] = []
        """Each with the number of entries of the tail that it waits for."""
        self._waiters: list[tuple[Position, Callback]] = []
        self._limits: list[int] | None = None
        """Once it is deposed: how many more entries it can commit, and how many more barriers can pass."""

    def fingerprint(self) -> bytes:
        return fingerprint(self, self.committed, self.completed_round)

    @abstractmethod
    def apply(self, entry: Any) -> None:
        """Apply a committed entry."""

    @abstractmethod
    def successor(self, loss_term: int, is_restart: bool) -> Callable[[], Leader]:
        """Return the constructor of the next term's leader, which has only a snapshot of the committed entries.

        Args:
            is_restart: Whether a single broker starts, so that no other leader has survived.
        """

    # The log, for the product.

    @property
    def end(self) -> Position:
        return Position(self.committed + len(self.tail))

    @property
    def started_round(self) -> Round:
        return Round(self.completed_round + len(self._barriers))

    def append(self, entry: Any) -> Position:
        self.tail.append(entry)
        self.output.log_requests += 1
        return self.end

    def when_replicated(self, done: Callback) -> None:
        self._barriers.append((len(self.tail), done))
        self.output.log_requests += 1

    def when_committed(self, position: int, done: Callback) -> None:
        if position <= self.committed:
            self.loop.call_soon(done, None)
        else:
            self._waiters.append((Position(position), done))
            self._waiters.sort(key=lambda waiter: waiter[0])

    # The log, for the explorer.

    def steps(self) -> list[Input]:
        entries, barriers = self._limits or (len(self.tail), len(self._barriers))
        found: list[Input] = []
        if barriers and self._barriers[0][0] <= entries:
            found.append(("pass_barrier",))
        if self._waiters and self._waiters[0][0] - self.committed <= entries:
            found.append(("commit",))
        return found + super().steps()

    def timers(self) -> list[tuple[Delay, Input]]:
        lingers = self.tail and self._limits is None
        return [(Delay.LINGER, ("commit_all",)), *super().timers()] if lingers else super().timers()

    def failovers(self, *, with_loss: bool) -> range:
        """Return the numbers of entries of the tail that the next leader may have."""
        return range(0 if with_loss else self.replicated, len(self.tail) + 1)

    def pass_barrier(self) -> None:
        entries, done = self._barriers.pop(0)
        self.replicated = max(self.replicated, entries)
        self.completed_round = Round(self.completed_round + 1)
        if self._limits is not None:
            self._limits[1] -= 1
        done(None)

    def commit(self) -> None:
        """Commit up to the first entry that is waited for."""
        self._commit(self._waiters[0][0] - self.committed)

    def commit_all(self) -> None:
        self._commit(len(self.tail))

    def _commit(self, count: int) -> None:
        for entry in self.tail[:count]:
            self.apply(entry)
        del self.tail[:count]
        self.committed = Position(self.committed + count)
        self.replicated = max(0, self.replicated - count)
        self._barriers = [(max(0, entries - count), done) for entries, done in self._barriers]
        if self._limits is not None:
            self._limits[0] -= count
        while self._waiters and self._waiters[0][0] <= self.committed:
            self._waiters.pop(0)[1](None)

    def depose(self, kept: int) -> None:
        """Go on without knowing of the next leader. Acknowledgements that were on their way may still arrive."""
        self._limits = [kept, len(self._barriers)]

    def crash(self, kept: int) -> None:
        """Commit the entries that the next leader has, without running their callbacks."""
        self._waiters.clear()
        self.loop.ready.clear()
        self._commit(kept)
        self.tail.clear()
