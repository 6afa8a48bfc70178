"""Turns the processes into finite state machines, one transition at a time.

The same state of one process occurs in thousands of states of the world. The product's code therefore runs only the
first time that a state gets an input, and the explorer otherwise works on small tuples. A process is never copied:
its state is restored by replaying its own inputs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tests.simulation.model.fingerprint import fingerprint
from tests.simulation.model.oracle import Fact
from tests.simulation.model.process import Envelope, Input, Leader, Output, Process, Request
from txn.messages import Join, Prepare, Query, Resolve

LIVE_PROCESSES = 2_000
"""How many processes are kept in their latest state, to save the replay."""


class Local:
    """One state of one process."""

    def __init__(self, process: Process, make: Callable[[], Process], inputs: tuple[Input, ...]) -> None:
        self.make = make
        self.inputs = inputs
        self.moves: dict[Input, Move] = {}
        self.address = process.address
        self.view = process.view()
        self.steps = process.steps()
        self.timers = process.timers()
        self.is_paused = getattr(process, "is_paused", False)
        self.is_stuck = getattr(process, "refusals", 0) > 1
        self.layout = process.routes.layout if hasattr(process, "routes") else None
        if isinstance(process, Leader):
            self.failovers = {loss: process.failovers(with_loss=loss) for loss in (False, True)}


class Move(NamedTuple):
    to: Local
    sent: frozenset[int]
    """Indexes into `Machines.envelopes`."""
    facts: frozenset[Fact]
    disconnects: bool
    has_effect: bool
    asks: bool
    """It has sent a request."""


class Machines:
    """The states, transitions and messages that have occurred so far.

    Args:
        replies_find_their_leader: False if no deposed leader runs, so that the sender's term makes no difference.
    """

    def __init__(self, *, replies_find_their_leader: bool) -> None:
        self.envelopes: list[Envelope] = []
        self.transitions = 0
        self._keeps_terms = replies_find_their_leader
        self._numbers: dict[bytes, int] = {}
        self._states: dict[bytes, Local] = {}
        self._live: dict[Local, Process] = {}

    def __len__(self) -> int:
        return len(self._states)

    def create(self, make: Callable[[], Process], facts: frozenset[Fact] = frozenset()) -> Move:
        process = make()
        output = process.handle(("resume",))
        output.facts += facts
        return self._record(process, make, (("resume",),), output)

    def move(self, state: Local, step: Input) -> Move:
        """Return the result of an input. In an input that receives a message, the argument is its index."""
        move = state.moves.get(step)
        if move is None:
            given = (step[0], self.envelopes[step[1]]) if step[0].startswith("receive") else step
            process = self.restore(state)
            output = process.handle(given)
            move = state.moves[step] = self._record(process, state.make, (*state.inputs, given), output)
        return move

    def fail_over(self, state: Local, kept: int, with_loss: bool, is_restart: bool = False) -> Move:
        """Return the first state of the next leader, whose log has `kept` entries of this one's tail."""
        step = "fail_over", kept, with_loss, is_restart
        move = state.moves.get(step)
        if move is None:
            leader = self.restore(state)
            facts = frozenset(leader.handle(("crash", kept)).facts)
            make = leader.successor(leader.term + 1 if with_loss else leader.loss_term, is_restart)
            move = state.moves[step] = self.create(make, facts)
        return move

    def restore(self, state: Local) -> Process:
        """Return a process in this state, for the caller to change."""
        process = self._live.pop(state, None)
        if process is None:
            process = state.make()
            for step in state.inputs:
                process.handle(step)
        return process

    def _record(
        self, process: Process, make: Callable[[], Process], inputs: tuple[Input, ...], output: Output
    ) -> Move:
        self.transitions += 1
        key = process.fingerprint()
        state = self._states.get(key)
        if state is None:
            state = self._states[key] = Local(process, make, inputs)
        self._live[state] = process
        if len(self._live) > LIVE_PROCESSES:
            del self._live[next(iter(self._live))]
        messages = [*output.local_messages, *(envelope.message for envelope in output.sent)]
        return Move(
            state,
            frozenset(map(self._number, output.sent)),
            frozenset([*output.facts, *(("shown", value) for value in process.shown())]),
            output.disconnects,
            bool(output),
            any(isinstance(message, Join | Prepare | Query | Resolve) for message in messages),
        )

    def _number(self, envelope: Envelope) -> int:
        if not self._keeps_terms:
            envelope = envelope._replace(sender=envelope.sender._replace(term=0))
        number = self._numbers.setdefault(fingerprint(envelope), len(self.envelopes))
        if number == len(self.envelopes):
            self.envelopes.append(envelope)
        return number

    def may_repeat(self, number: int) -> bool:
        """Return False for InitProducerId of a new producer, which is not idempotent in Kafka either."""
        message = self.envelopes[number].message
        return not (isinstance(message, Request) and message.kind == "init" and message.producer[0] < 0)
