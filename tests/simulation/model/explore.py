"""Visits every state of a scenario once, in the order of the number of faults that it takes to reach it.

From each state it also runs a continuation without faults, which must resolve every transaction.
"""

from __future__ import annotations

import gc
import time
from dataclasses import dataclass

from tests.simulation.model.oracle import Violation
from tests.simulation.model.world import Action, Scenario, State, World

MAX_CONTINUATION = 500
"""Actions. A continuation that takes more is repeating itself."""


@dataclass(frozen=True, slots=True)
class Found:
    """A violation, or an exception of the product, and the actions that led to it."""

    error: Exception
    faults: int
    trace: list[str]

    def __str__(self) -> str:
        steps = "\n".join(f"  {number}. {step}" for number, step in enumerate(self.trace, 1))
        return f"{type(self.error).__name__} after {self.faults} faults: {self.error}\n{steps}"


@dataclass(frozen=True, slots=True)
class Explored:
    states: int
    continuation_states: int
    process_states: int
    """The states of single processes, which the product's code computed."""
    is_exhausted: bool
    found: Found | None
    seconds: float

    def __str__(self) -> str:
        return (
            f"{self.states:,} states, {'exhausted' if self.is_exhausted else 'NOT exhausted'}; "
            f"{self.continuation_states:,} in continuations, {self.process_states:,} of processes; {self.seconds:.1f} s"
        )


def explore(scenario: Scenario, *, max_states: int = 1 << 60) -> Explored:
    """Search until the first violation, or until more than `max_states` states are known."""
    gc.disable()  # It would take half of the time, scanning states that stay alive.
    try:
        return _explore(scenario, max_states)
    finally:
        # The states are garbage now and still in the youngest generation, so one pass frees them.
        gc.collect(0)
        gc.enable()


def _explore(scenario: Scenario, max_states: int) -> Explored:
    began = time.process_time()
    search = _Search(World(scenario))
    found, is_exhausted = None, False
    try:
        is_exhausted = search.run(max_states)
    except Exception as error:  # noqa: BLE001 - an exception of the product is a finding too
        found = Found(error, search.faults, search.trace())
    seconds = time.process_time() - began
    return Explored(
        len(search.origins), len(search.finishing), len(search.world.machines), is_exhausted, found, seconds
    )


class _Search:
    def __init__(self, world: World) -> None:
        self.world = world
        self.faults = 0
        self.origins: dict[State, tuple[State, Action] | None] = {}
        self.finishing: set[State] = set()
        """The states from which the continuation is known to resolve everything."""
        self._last: tuple[State, Action] | None = None
        self._continued: dict[State, Action | None] | None = None

    def run(self, max_states: int) -> bool:
        world = self.world
        layer = [world.initial()]
        self.origins[layer[0]] = None
        while True:
            for state in layer:  # It grows meanwhile.
                for action in world.actions(state):
                    self._visit(state, action, layer)
                if len(self.origins) > max_states:
                    return False
            if self.faults == world.scenario.faults:
                return True
            self.faults += 1
            earlier, layer = layer, []
            for state in earlier:
                self._last = self.origins[state]
                for action in world.faults(state):
                    self._visit(state, action, layer)

    def _visit(self, state: State, action: Action, layer: list[State]) -> None:
        self._last = origin = state, action
        reached = self.world.act(state, action)
        if reached not in self.origins:
            self.origins[reached] = origin
            self.world.check(reached)
            self._finish(self.world.continuation(reached))
            layer.append(reached)

    def _finish(self, state: State) -> None:
        world, finishing = self.world, self.finishing
        path = self._continued = {}
        while state not in finishing:
            if state in path or len(path) > MAX_CONTINUATION:
                raise Violation("T9: without further faults, the same steps repeat for ever")
            world.check(state)
            action = path[state] = world.default_action(state)
            if action is None:
                world.check_finished(state)
                break
            state = world.act(state, action)
        finishing.update(path)
        self._continued = None

    def trace(self) -> list[str]:
        lines, step = [], self._last
        while step is not None:
            lines.append(self.world.describe(*step))
            step = self.origins[step[0]]
        lines.reverse()
        if self._continued is not None:
            lines.append("all messages in the network are lost, and no further fault happens")
            steps = [step for step in self._continued.items() if step[1] is not None]
            lines += [self.world.describe(*step) for step in steps[:60]]
        return lines
