"""Exhaustive search over the states of a scenario. A state is restored by replaying the actions that led to it.

`tests.simulation.model.canonical` defines which states, and which crashes, are equal. Each is visited once.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from tests.simulation.model import canonical
from tests.simulation.model.world import Action, Broken, World


@dataclass(frozen=True, slots=True)
class Found:
    """A violation, and the sequence of actions that led to it."""

    error: BaseException
    actions: tuple[Action, ...]

    def __str__(self) -> str:
        steps = "\n".join(f"  {number}. {' '.join(action)}" for number, action in enumerate(self.actions, 1))
        return f"{type(self.error).__name__}: {self.error}\n{steps}"


@dataclass(slots=True)
class Explored:
    """The result of a search. `whole` is true if it visited every state within the bounds."""

    states: int = 0
    steps: int = 0
    replays: int = 0
    ends: int = 0
    whole: bool = False
    found: Found | None = None
    seconds: float = 0.0


def explore(
    make: Callable[[], World],
    *,
    max_states: int = 1 << 60,
    finish_every: int = 1,
    breadth_first: bool = False,
) -> Explored:
    """Search from the state `make()` until the first violation, or for at most `max_states` states.

    Args:
        finish_every: Call `World.finish` on every n-th state, as well as on each state without actions.
        breadth_first: Find the shortest path to a violation. Depth-first search needs fewer replays.
    """
    result = Explored()
    began = time.process_time()
    seen: set[int] = set()
    todo: deque[tuple[Action, ...]] = deque([()])
    while todo and result.states < max_states:
        path = todo.popleft() if breadth_first else todo.pop()
        try:
            world = _replay(make, path)
            result.replays += 1
            while True:
                key = canonical.key(world)
                if key in seen:
                    break
                seen.add(key)
                result.states += 1
                actions: list[Action] = []
                for action in world.actions():
                    if action[0] == "crash":
                        key = canonical.crash_key(world, action[1])
                        if key in seen:
                            continue
                        seen.add(key)
                    actions.append(action)
                if not actions or result.states % finish_every == 0:
                    result.ends += 1
                    if not actions:
                        world.finish()
                        break
                    _replay(make, path).finish()
                if breadth_first:
                    todo += [(*path, action) for action in actions]
                    break
                todo += [(*path, action) for action in reversed(actions[1:])]
                path = (*path, actions[0])
                world.act(actions[0])
                world.check()
                result.steps += 1
        except Exception as error:  # noqa: BLE001 whatever it is, it was found
            result.found = Found(error, path)
            break
    result.whole = not todo and result.found is None
    result.seconds = time.process_time() - began
    return result


def _replay(make: Callable[[], World], path: tuple[Action, ...]) -> World:
    world = make()
    for action in path:
        world.act(action)
        world.check()
    return world


def is_broken(error: BaseException) -> bool:
    """Return whether the error is an invariant violation rather than an unexpected exception."""
    return isinstance(error, Broken)
