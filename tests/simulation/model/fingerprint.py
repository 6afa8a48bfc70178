"""Decides when two states of one process are equal.

The fingerprint covers every object that the process can reach, including closures and which objects are shared. New
attributes of the product's classes are therefore covered without a change here. It leaves out only:

- statistics, settings and `Constant`s;
- floats, which are readings of the stopwatch for statistics;
- the `MetaStore`, which is a function of the log that the process also holds;
- the absolute values of a `Position` or a `Round`, which the product only compares.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from hashlib import blake2b
from operator import attrgetter
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any
from uuid import UUID

from txn.core.node import TxnConfig
from txn.core.stats import TransactionStats
from txn.store import MetaStore


class Position(int):
    """A log sequence number. Its fingerprint is its distance from the commit index."""

    def __add__(self, other: int) -> Position:
        return Position(super().__add__(other))


class Round(int):
    """The number of a barrier. Its fingerprint is its distance from the last completed one."""


class Constant:
    """An object that never changes, and that `label` identifies."""

    label: Hashable = None


_PLAIN = frozenset({int, str, bytes, bool, range, type(None)})
_IGNORED = (float, TransactionStats, TxnConfig, MetaStore)
_Visit = Callable[["_Walk", Any], None]


def fingerprint(root: object, committed: int = 0, completed_round: int = 0) -> bytes:
    """Return a 128-bit hash that is equal for equivalent states."""
    walk = _Walk(committed, completed_round)
    walk.each((root,))
    return blake2b(repr(walk.tokens).encode(), digest_size=16).digest()


class _Walk:
    __slots__ = ("committed", "completed_round", "numbers", "tokens")

    def __init__(self, committed: int, completed_round: int) -> None:
        self.committed = committed
        self.completed_round = completed_round
        self.numbers: dict[int, int] = {}
        self.tokens: list[Any] = []

    def each(self, values: Any) -> None:
        add = self.tokens.append
        for value in values:
            kind = type(value)
            if kind in _PLAIN:
                add(value)
            else:
                (_VISITS.get(kind) or _choose(kind))(self, value)
        add(())

    def is_new(self, value: object) -> bool:
        count = len(self.numbers)
        number = self.numbers.setdefault(id(value), count)
        self.tokens.append([number])
        return number == count

    def sequence(self, value: Any) -> None:
        self.tokens.append([])
        self.each(value)

    def mutable_sequence(self, value: Any) -> None:
        if self.is_new(value):
            self.each(value)

    def mapping(self, value: Any) -> None:
        if self.is_new(value) and value:
            self.tokens.append({})
            self.each(value)
            self.each(value.values())

    def unordered(self, value: Any) -> None:
        self.sequence(sorted(value, key=lambda one: repr(getattr(one, "key", one))) if value else ())

    def function(self, value: FunctionType) -> None:
        if self.is_new(value):
            self.tokens += value.__qualname__, value.__code__.co_firstlineno
            self.each(map(_contents, value.__closure__ or ()))

    def method(self, value: MethodType) -> None:
        self.each((value.__name__, value.__self__))

    def partial(self, value: partial) -> None:
        self.each((value.func, *value.args, value.keywords))


def _contents(cell: Any) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # The variable has not been assigned.
        return None


_VISITS: dict[type, _Visit] = {
    Position: lambda walk, value: walk.tokens.append(max(-1, value - walk.committed)),
    Round: lambda walk, value: walk.tokens.append(max(-1, value - walk.completed_round)),
    FunctionType: _Walk.function,
    MethodType: _Walk.method,
    partial: _Walk.partial,
    UUID: lambda walk, value: walk.tokens.append(value.int),
}


def _choose(kind: type) -> _Visit:
    visit: _Visit
    if issubclass(kind, _IGNORED):
        visit = _ignore
    elif issubclass(kind, Constant):
        visit = _attributes(["label"], is_shared=False)
    elif issubclass(kind, enum.Enum | type | BuiltinFunctionType):
        visit = _named
    elif issubclass(kind, tuple):
        visit = _Walk.sequence
    elif issubclass(kind, list | deque):
        visit = _Walk.mutable_sequence
    elif issubclass(kind, dict):
        visit = _Walk.mapping
    elif issubclass(kind, set | frozenset):
        visit = _Walk.unordered
    elif hasattr(kind, "__struct_fields__"):
        visit = _attributes(kind.__struct_fields__, is_shared=not kind.__struct_config__.frozen)
    else:
        slots = [name for base in kind.__mro__ for name in vars(base).get("__slots__", ())]
        slots += ["args"] if issubclass(kind, Exception) else []
        slots += ["__dict__"] if kind.__dictoffset__ else []
        if not slots:
            raise TypeError(f"cannot compare the states of {kind}")
        visit = _attributes(slots, is_shared=True)
    _VISITS[kind] = visit
    return visit


def _ignore(walk: _Walk, value: object) -> None:
    walk.tokens.append(None)


def _named(walk: _Walk, value: object) -> None:
    walk.tokens.append(repr(value))


def _attributes(names: Any, *, is_shared: bool) -> _Visit:
    read = attrgetter("__class__.__name__", *names)

    def visit(walk: _Walk, value: object) -> None:
        if not is_shared or walk.is_new(value):
            walk.each(read(value))

    def visit_dictionary(walk: _Walk, value: object) -> None:
        if walk.is_new(value):
            walk.tokens.append(type(value).__name__)
            walk.each(vars(value).values())

    return visit_dictionary if list(names) == ["__dict__"] else visit
