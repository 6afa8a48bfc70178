"""Scripted clients. They retry, abort and initialize again as Kafka's clients do.

A script is a sequence of words:

    init            InitProducerId of a new producer
    keep            the same with `keepPreparedTxn` (KIP-939)
    t0, g           write to a partition, or commit an offset; under transactions v1, add it first
    t0?             the same, but give up: under v2 at once, and under v1 when the response is on its way
    commit, abort   EndTxn
    enlist          join the client's attempt at a multi-producer transaction
    choose:ab       commit that attempt with the members a and b
    discard         abort that attempt
    force           abort the transaction of the id, as an administrator
    expire          let the deadlines pass
    read:t0         read a place with `read_committed`
    |               the exploration begins here; what precedes it runs without faults
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tests.simulation.model.fingerprint import Constant
from tests.simulation.model.oracle import ATTEMPT, EXCUSED, Fact, Value, View
from tests.simulation.model.process import Address, Delay, Envelope, Input, Process, Request
from tests.simulation.model.shards import COORDINATOR, GROUP, TIMEOUT_MS, producer_id
from wire.errors import ErrorCode, KafkaError

DURABLE_TIMEOUT_MS = 100_000
NEW_PRODUCER = (-1, -1)


@dataclass(frozen=True)
class Script(Constant):
    name: str
    words: str
    v2: bool = True
    transactional_id: str = ""
    """By default its name."""
    durable: bool = False
    two_phase: bool = False
    is_worker: bool = False
    """Whether "g" acknowledges the record of a share group. A worker ignores a conflict, and tries to commit."""
    attempt: int = 0
    """The number of its attempt at the multi-producer transaction, if it is a member or the driver."""
    is_chosen: bool = True
    """Whether the driver of its attempt names this member."""
    restarts: bool = True
    """Whether it goes on as a new producer after a fatal error."""
    after: tuple[Fact, ...] | None = None
    """If set, it continues from "|" at any time after these facts hold, or never."""


class Client(Process):
    def __init__(self, script: Script) -> None:
        super().__init__(Address(script.name))
        self._script = script
        self._position = 0
        self._transactions = 1
        self._producer = NEW_PRODUCER
        self._sequences: dict[str, int] = {}
        self._added: set[str] = set()
        self._requests = 0
        self._pending: tuple[Address, Request] | None = None
        self.refusals = 0
        """How many retriable errors the pending request has had, up to two."""
        self._next()

    @property
    def _word(self) -> str:
        words = self._script.words.split()
        return words[self._position] if self._position < len(words) else ""

    @property
    def _attempt(self) -> str:
        return f"{ATTEMPT}{self._script.attempt}"

    @property
    def _transaction(self) -> str:
        script = self._script
        return self._attempt if script.attempt and script.is_chosen else f"{script.name}{self._transactions}"

    def view(self) -> View:
        return View(unfinished=f"{self._script.name} waits for {self._pending[1]}" if self._pending else "")

    def shown(self) -> list[Value]:
        return []

    def timers(self) -> list[tuple[Delay, Input]]:
        return [(Delay.CLIENT, ("retry",))] if self._pending else []

    @property
    def is_paused(self) -> bool:
        return self._word == "|"

    # Inputs.

    def start(self) -> None:
        self._advance()

    def retry(self) -> None:
        # InitProducerId of a new producer is not idempotent: a late copy would fence the producer.
        self.output.disconnects = self._pending[1].kind == "init"
        self.send(*self._pending)

    def receive(self, envelope: Envelope) -> None:
        response = envelope.message
        if self._pending is None or response.number != self._pending[1].number:
            return
        if response.code is not ErrorCode.none and KafkaError(response.code).retriable:
            self.refusals = min(2, self.refusals + 1)
            return
        (_, request), self._pending, self.refusals = self._pending, None, 0
        # Under transactions v1, a late request would be taken for one of the next transaction (KIP-890).
        self.output.disconnects = request.kind == "init" or (request.kind == "end" and not request.v2)
        is_listed = self._script.is_worker and self._word == GROUP and request.kind == "write"
        if is_listed and response.code in (ErrorCode.none, ErrorCode.illegal_generation):
            self.report("listed", self._transaction)
            if response.code:
                self.report(*EXCUSED)
            self._advance()
        elif response.code is ErrorCode.none:
            self._succeeded(request, response.result)
        else:
            self._failed(request, response.code)

    # Requests.

    def _advance(self) -> None:
        self._position += 1
        self._next()

    def _next(self) -> None:
        script = self._script
        word, _, argument = self._word.partition(":")
        if word in ("init", "keep"):
            if word == "init" and script.after is not None:
                self.report(*EXCUSED)
            self._init(NEW_PRODUCER, keep=word == "keep")
        elif word in ("commit", "abort"):
            if word == "commit" and not script.attempt:
                self.report("requested", self._transaction)
            self._request(COORDINATOR, "end", word == "commit")
        elif word in ("enlist", "discard"):
            if word == "discard" or script.attempt > 1:
                self.report(*EXCUSED)
            self._request(COORDINATOR, word, self._attempt)
        elif word == "choose":
            self.report("requested", self._attempt)
            self.report(*EXCUSED)  # The other members are fenced.
            winners = tuple((name, producer_id(name), 0) for name in argument)
            self._request(COORDINATOR, word, self._attempt, winners)
        elif word in ("force", "expire"):
            self.report(*EXCUSED)
            self._request(COORDINATOR, word)
        elif word == "read":
            self._request(argument, word)
        elif word not in ("", "|"):
            self._write(word.removesuffix("?"), waits=not word.endswith("?"))

    def _init(self, producer: tuple[int, int], *, keep: bool = False) -> None:
        script, self._producer = self._script, producer
        timeout_ms = DURABLE_TIMEOUT_MS if script.durable else TIMEOUT_MS
        self._request(COORDINATOR, "init", timeout_ms, script.two_phase, keep)

    def _write(self, place: str, *, waits: bool) -> None:
        if not self._script.v2 and place not in self._added:
            self._request(COORDINATOR, "add", place)
            return
        value = Value(self._transaction, place, 100 * ord(self._script.name) + self._position)
        self._request(place, "write", self._sequences.get(place, 0), value)
        if not waits and self._script.v2:
            self._pending = None
            self._advance()

    def _request(self, to: int | str, kind: str, *arguments: Any) -> None:
        script = self._script
        self._requests += 1
        self.output.disconnects |= (kind, arguments, script.v2) == ("end", (False,), False)
        name = script.transactional_id or script.name
        self._pending = Address(to), Request(self._requests, kind, name, self._producer, script.v2, arguments)
        self.send(*self._pending)

    # Responses.

    def _succeeded(self, request: Request, result: Any) -> None:
        kind = request.kind
        if kind == "add":
            self._added.add(request.arguments[0])
            self._next()
            return
        if kind == "write" and self._word.endswith("?"):
            # Like librdkafka, it uses this sequence number again. The broker may then make it abort once more.
            self.report(*EXCUSED)
        elif kind == "write":
            sequence, value = request.arguments
            self._sequences[value.place] = sequence + 1
            self.report("acknowledged", value)
        elif kind == "read":
            self.report("read", self._script.after[0][1], self._word.partition(":")[2], result)
        elif kind in ("choose", "discard"):
            # Only the outcome of a committed batch counts its members.
            self.report("told", result.attempt, bool(result.members))
        elif kind == "enlist" and result.repeated:
            self._stop()
            return
        elif kind in ("init", "end"):
            if (result.producer_id, result.epoch) != self._producer:
                self._producer = result.producer_id, result.epoch
                self._sequences.clear()
            if kind == "end" and not self._script.attempt:
                self.report("told", self._transaction, request.arguments[0])
            if self._word not in ("init", "keep"):
                self._leave_transaction()
        self._advance()

    def _leave_transaction(self) -> None:
        """Skip the rest of the transaction, if it failed."""
        while self._word not in ("commit", "abort", ""):
            self._position += 1
        self._transactions += 1
        self._added.clear()

    def _failed(self, request: Request, code: ErrorCode) -> None:
        script, kind = self._script, request.kind
        if kind in ("choose", "discard"):
            self._advance()
            return
        self.report("error", code, script.durable or script.two_phase)
        is_commit = kind == "end" and request.arguments[0]
        if script.attempt:
            self._stop()  # A failed task leaves its transaction to the driver.
        elif kind in ("write", "add") or (is_commit and code is ErrorCode.transaction_abortable):
            if code is ErrorCode.invalid_producer_id_mapping:
                self._init(self._producer)  # KIP-360
            else:
                self._request(COORDINATOR, "end", False)
        elif script.restarts and request.producer != NEW_PRODUCER:
            self._init(NEW_PRODUCER)
        else:
            self._stop()

    def _stop(self) -> None:
        self._position = len(self._script.words)
