"""The states of a whole scenario, and the actions that lead from one to the next.

*Events* happen in every order: a message arrives, a barrier passes, or an entry that is waited for commits. When there
is none, time passes and the shortest timer fires. Everything else is a `Fault`, and a scenario bounds their number.

A message that never arrives is one that is delayed for ever. `World.continuation` loses all that are in the network.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, product
from typing import Any, NamedTuple

from tests.simulation.model.clients import Client, Script
from tests.simulation.model.layout import Change, CloseRanges, DeleteTopic, Layout, Reshape, Spans
from tests.simulation.model.machines import Local, Machines, Move
from tests.simulation.model.oracle import EXCUSED, LOSS, Fact, History, Violation
from tests.simulation.model.process import Delay, Input, Response
from tests.simulation.model.ranges import RangeLeader, Snapshot, children
from tests.simulation.model.shards import COORDINATOR, GROUP, ShardLeader, Stored, with_one_job
from txn import keys


class Fault(enum.Flag):
    FAILOVER = enum.auto()
    """A group gets a new leader, which has at least the replicated entries."""
    LOSS = enum.auto()
    """A group gets a new leader and a new loss term. It has at least the committed entries."""
    DEPOSED = enum.auto()
    """The old leader runs on after either of those, which costs nothing. The fault is that a request reaches it."""
    RESTART = enum.auto()
    """A single broker is killed or loses power. All groups fail over at once, and no message survives."""
    STALL = enum.auto()
    """A journal is stalled for a while, as during a leadership transfer that fails."""
    DELAY = enum.auto()
    """A message stays in the network while timers fire, for any length of time. A client's response is lost."""
    REPEAT = enum.auto()
    """A message arrives, and a copy may arrive at any later time."""
    TIMER = enum.auto()
    """A timer fires although events are pending, or before a shorter one."""
    BATCH = enum.auto()
    """The coordinator gets its next input in the same event-loop iteration as this message."""


@dataclass(frozen=True)
class Scenario:
    clients: tuple[Script, ...]
    ranges: Spans
    faults: int = 1
    """The most faults in one run."""
    kinds: Fault = Fault.FAILOVER | Fault.LOSS
    failing: tuple[int, ...] | None = None
    """The groups whose leaders may change. By default all."""
    changes: tuple[Change, ...] = ()
    """They happen in this order, each at any time or never. They are not faults."""
    group_shard: int | None = None
    """The shard of the consumer group, if there is one."""


class State(NamedTuple):
    processes: tuple[Local | None, ...]
    """The current leaders and the clients by slot, followed by the deposed leaders."""
    network: frozenset[int]
    delayed: frozenset[int]
    """Messages that time does not wait for."""
    history: History
    version: int
    """The number of `Scenario.changes` that have happened."""


Action = tuple[Any, ...]
"""The name of a method of `World`, and its arguments after the state."""
_NOTHING: frozenset[Any] = frozenset()


class World:
    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.machines = Machines(replies_find_their_leader=Fault.DEPOSED in scenario.kinds)
        self._allows = {kind.name for kind in scenario.kinds}
        self._layouts = list(accumulate(scenario.changes, Layout.after, initial=Layout(scenario.ranges)))
        self._offsets = keys.shard_participant(scenario.group_shard or 0)
        groups = [COORDINATOR, self._offsets, *(group for layout in self._layouts for group in layout.spans)]
        names = dict.fromkeys([*groups, *(script.name for script in scenario.clients)])
        self._slots = {name: slot for slot, name in enumerate(names)}
        self._leaders = len(set(groups))
        self._histories: dict[frozenset[Fact], History] = {}
        self._extended: dict[tuple[History, frozenset[Fact]], History] = {}
        self._checked: set[tuple[Any, ...]] = set()
        self._reshaped: dict[tuple[Local, ...], list[tuple[int, Move]]] = {}

    def initial(self) -> State:
        """Return the state in which all clients have run up to their "|"."""
        scenario, layout = self.scenario, self._layouts[0]
        makers = {script.name: partial(Client, script) for script in scenario.clients}
        for group in (COORDINATOR, self._offsets):
            has_offsets = scenario.group_shard is not None and group == self._offsets
            is_queue = has_offsets and any(script.is_worker for script in scenario.clients)
            stored = with_one_job(scenario.group_shard) if is_queue else Stored()
            makers[group] = partial(ShardLeader, group, has_offsets, 1, 0, stored, layout)
        for group, record in layout.ranges.items():
            makers[group] = partial(RangeLeader, group, record, 1, 0, Snapshot())
        state = State((None,) * len(self._slots), _NOTHING, _NOTHING, History(_NOTHING), 0)
        for name, make in makers.items():
            state = self._after(state, self._slots[name], self.machines.create(make))
        while action := self.default_action(state, longest=Delay.CLIENT):
            state = self.act(state, action)
        for script in scenario.clients:
            if script.after is None:
                state = self.run(state, self._slots[script.name], ("start",))
        return state

    # Which actions are possible.

    def actions(self, state: State) -> Iterator[Action]:
        """Yield the actions that are not faults."""
        response = self._response(state)
        if response is not None:
            # A client waits for one response at a time, so its step commutes with all others.
            yield "deliver", response
            return
        events = self._events(state)
        yield from events
        yield from (("deliver", number) for number in state.delayed)
        if not events and (timer := self._next_timer(state)):
            yield timer
        if state.version < len(self.scenario.changes):
            yield ("change",)
        for script in self.scenario.clients:
            slot = self._slots[script.name]
            if state.processes[slot].is_paused and state.history.facts.issuperset(script.after):
                yield "run", slot, ("start",)

    def faults(self, state: State) -> Iterator[Action]:
        allows, failing = self._allows, self.scenario.failing
        response = self._response(state)
        if response is not None:
            if "DELAY" in allows:
                yield "lose", response
            return
        if "DELAY" in allows:
            yield from (("delay", number) for number in state.network)
        for number in state.network | state.delayed:
            yield from self._faulty_deliveries(state, number)
        for with_loss in (False, True) if "RESTART" in allows else ():
            leaders = state.processes[: self._leaders]
            tails = [local.failovers[with_loss] if local else (0,) for local in leaders]
            yield from (("restart", kept, with_loss) for kept in product(*tails))
        for slot, local in enumerate(state.processes):
            if local is None or self._leaders <= slot < len(self._slots):
                continue
            for _, step in local.timers if "TIMER" in allows else ():
                if self._fires(local, step):
                    yield "run", slot, step
            may_fail = slot < self._leaders and (failing is None or local.address.name in failing)
            if "STALL" in allows and may_fail and local.layout is not None:
                yield "run", slot, ("stall",)
            for with_loss in (False, True) if may_fail else ():
                if ("LOSS" if with_loss else "FAILOVER") in allows:
                    yield from (("fail_over", slot, kept, with_loss) for kept in local.failovers[with_loss])

    def _faulty_deliveries(self, state: State, number: int) -> Iterator[Action]:
        slot = self._receiver(state, number)
        if slot is None:
            return
        if "REPEAT" in self._allows and self.machines.may_repeat(number):
            yield "repeat", number
        if "BATCH" in self._allows and slot == self._slots[COORDINATOR]:
            yield "deliver", number, slot, "receive_in_batch"
        group = state.processes[slot].address.name
        for other in range(len(self._slots), len(state.processes)):
            if other != slot and state.processes[other].address.name == group:
                yield "deliver", number, other

    def default_action(self, state: State, longest: Delay = Delay.ORPHAN_CHECK) -> Action | None:
        """Return the next action of a run without faults, or None at its end."""
        response = self._response(state)
        if response is not None:
            return "deliver", response
        events = self._events(state)
        return events[0] if events else self._next_timer(state, longest)

    def _response(self, state: State) -> int | None:
        envelopes = self.machines.envelopes
        for number in state.network:
            if type(envelopes[number].message) is Response:
                return number
        return None

    def _events(self, state: State) -> list[Action]:
        events: list[Action] = [("deliver", number) for number in sorted(state.network)]
        for slot, local in enumerate(state.processes):
            if local is not None and local.steps:
                events += [("run", slot, step) for step in local.steps]
        layout = self._layouts[state.version]
        if state.processes[0].layout is not layout:
            events.append(("run", 0, ("learn", layout)))
        return events

    def _fires(self, local: Local, step: Input) -> bool:
        return step[0] != "fire" or self.machines.move(local, step).has_effect

    def _next_timer(self, state: State, longest: Delay = Delay.ORPHAN_CHECK) -> Action | None:
        """Return the shortest timers that do anything. A lazy write comes before the retries that wait for it."""
        current = [(slot, local) for slot, local in enumerate(state.processes[: len(self._slots)]) if local]
        timers = sorted((kind, slot, step) for slot, local in current for kind, step in local.timers)
        for kind in Delay:
            due = [
                (slot, step)
                for of_kind, slot, step in timers
                if of_kind is kind and kind <= longest and self._fires(state.processes[slot], step)
            ]
            for slot, step in due if kind is Delay.RETRY else ():
                if not self.machines.move(state.processes[slot], step).asks:
                    return "run", slot, step
            if kind is Delay.CLIENT and any(state.processes[slot].is_stuck for slot, _ in due):
                orphans = [(slot, step) for of_kind, slot, step in timers if of_kind is Delay.ORPHAN_CHECK]
                return "run_all", orphans + due
            if due:
                return "run_all", due
        return None

    def _receiver(self, state: State, number: int) -> int | None:
        """Return the slot at which a message arrives, or None if its range is gone."""
        to = self.machines.envelopes[number].to
        if to.term:
            for slot in range(len(self._slots), len(state.processes)):
                if state.processes[slot].address == to:
                    return slot
        name = (
            self._offsets if to.name == GROUP else self._layouts[state.version].places.get(to.name, to.name)
        )
        slot = self._slots.get(name)
        return slot if slot is not None and state.processes[slot] is not None else None

    # The actions.

    def act(self, state: State, action: Action) -> State:
        """Return the next state. Raises Violation, or whatever the product raises."""
        return getattr(self, action[0])(state, *action[1:])

    def run(self, state: State, slot: int, step: Input) -> State:
        return self._after(state, slot, self.machines.move(state.processes[slot], step))

    def run_all(self, state: State, steps: list[tuple[int, Input]]) -> State:
        for slot, step in steps:
            state = self.run(state, slot, step)
        return state

    def deliver(self, state: State, number: int, slot: int | None = None, how: str = "receive") -> State:
        slot = self._receiver(state, number) if slot is None else slot
        state = self.lose(state, number)
        return state if slot is None else self.run(state, slot, (how, number))

    def lose(self, state: State, number: int) -> State:
        processes, network, delayed, history, version = state
        if number in network:
            return State(processes, network - {number}, delayed, history, version)
        return State(processes, network, delayed - {number}, history, version)

    def repeat(self, state: State, number: int) -> State:
        return self.run(self.delay(state, number), self._receiver(state, number), ("receive", number))

    def delay(self, state: State, number: int) -> State:
        return state._replace(network=state.network - {number}, delayed=state.delayed | {number})

    def fail_over(self, state: State, slot: int, kept: int, with_loss: bool) -> State:
        old = state.processes[slot]
        if with_loss:
            state = state._replace(history=self._extend(state.history, frozenset({LOSS})))
        if "DEPOSED" in self._allows:
            deposed = self.machines.move(old, ("depose", kept))
            state = state._replace(processes=(*state.processes, old))
            state = self._after(state, len(state.processes) - 1, deposed)
        return self._after(state, slot, self.machines.fail_over(old, kept, with_loss))

    def restart(self, state: State, kept: tuple[int, ...], with_loss: bool) -> State:
        state = self.continuation(state)
        if with_loss:
            state = state._replace(history=self._extend(state.history, frozenset({LOSS})))
        for slot, old in enumerate(state.processes[: self._leaders]):
            if old is not None:
                state = self._after(state, slot, self.machines.fail_over(old, kept[slot], with_loss, True))
        return state

    def change(self, state: State) -> State:
        change = self.scenario.changes[state.version]
        state = state._replace(version=state.version + 1)
        if isinstance(change, DeleteTopic):
            facts = frozenset({("deleted", change.topic), EXCUSED})
            return state._replace(history=self._extend(state.history, facts))
        slots = [self._slots[group] for group in change[0]]
        moves = []
        if not isinstance(change, CloseRanges):
            for slot in slots:
                state = self.run(state, slot, ("commit_all",))
            moves = self._children(change, tuple(state.processes[slot] for slot in slots))
        processes = [None if slot in slots else local for slot, local in enumerate(state.processes)]
        for slot, move in moves:
            processes[slot] = move.to
        state = state._replace(processes=tuple(processes))
        for slot, move in moves:
            state = self._after(state, slot, move)
        return state

    def _children(self, change: Reshape, parents: tuple[Local, ...]) -> list[tuple[int, Move]]:
        if parents not in self._reshaped:
            makers = children(change, [self.machines.restore(parent) for parent in parents])
            self._reshaped[parents] = [
                (self._slots[group], self.machines.create(make)) for group, make in makers.items()
            ]
        return self._reshaped[parents]

    def _after(self, state: State, slot: int, move: Move) -> State:
        processes, network, delayed, history, version = state
        if move.disconnects:
            envelopes, client = self.machines.envelopes, move.to.address
            gone = {one for one in network | delayed if envelopes[one].sender == client}
            network, delayed = network - gone, delayed - gone
        if move.facts:
            history = self._extend(history, move.facts)
        processes = (*processes[:slot], move.to, *processes[slot + 1 :])
        return State(processes, network | move.sent if move.sent else network, delayed, history, version)

    def _extend(self, history: History, facts: frozenset[Fact]) -> History:
        found = self._extended.get((history, facts))
        if found is None:
            found = history if facts <= history.facts else History(history.facts | facts)
            found = self._extended[history, facts] = self._histories.setdefault(found.facts, found)
        return found

    # Checks.

    def check(self, state: State) -> None:
        """Raise Violation if a committed value is missing from the logs."""
        key = state.history, *[local.view.kept for local in state.processes[: self._leaders] if local]
        if key not in self._checked:
            state.history.check(local.view for local in state.processes[: self._leaders] if local)
            self._checked.add(key)

    def continuation(self, state: State) -> State:
        """Return the state without deposed leaders and with an empty network, from which only retries can recover."""
        return State(state.processes[: len(self._slots)], _NOTHING, _NOTHING, state.history, state.version)

    def check_finished(self, state: State) -> None:
        """Raise Violation if anything is left to do. The ranges of a deleted topic do not count."""
        layout = self._layouts[state.version]
        for local in filter(None, state.processes):
            name = local.address.name
            if local.view.unfinished and (name in layout.ranges or name not in layout.spans):
                raise Violation(f"T9: nothing more happens, but {local.view.unfinished}")

    def describe(self, state: State, action: Action) -> str:
        name, *arguments = action
        if name in ("deliver", "repeat", "delay", "lose"):
            to, _, message = self.machines.envelopes[arguments[0]]
            slot = arguments[1] if len(arguments) > 1 else self._receiver(state, arguments[0])
            receiver = self._name(state, slot) if slot is not None else f"{to.name}, which is gone"
            return f"{' '.join(arguments[2:]) or name} at {receiver}: {message}"
        if name == "run":
            return f"{self._name(state, arguments[0])}: {' '.join(map(str, arguments[1]))}"
        if name == "run_all":
            return "; ".join(self.describe(state, ("run", *step)) for step in arguments[0])
        if name == "restart":
            return f"{'power cut' if arguments[1] else 'kill'} of all groups, {arguments[0]} entries kept"
        if name == "fail_over":
            slot, kept, with_loss = arguments
            return f"{self._name(state, slot)} fails {'with' if with_loss else 'without'} loss, {kept} entries kept"
        return str(self.scenario.changes[state.version])

    @staticmethod
    def _name(state: State, slot: int) -> str:
        name, term = state.processes[slot].address
        if isinstance(name, str):
            return f"client {name}"
        return (
            f"range {name} term {term}"
            if name > 0
            else f"shard {keys.shard_of_participant(name)} term {term}"
        )
