"""Merges settings from a TOML file, `SEALOG_*` variables and command-line flags, and records each value's source.

The names and types come from the configuration struct, so a new field can be set in all three ways without more code.
See docs/operations/broker.md, "Configure".
"""

from __future__ import annotations

import difflib
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

import msgspec
from msgspec import inspect as types

PREFIX: Final = "SEALOG_"
DEFAULT: Final = "default"
"""The source of a value that was not given."""

Name = tuple[str, ...]
"""A setting's path through the tables, such as ("limits", "connections")."""

_BOOLEANS: Final = {"true": True, "false": False, "1": True, "0": False}
_ERROR_LOCATION: Final = re.compile(r"(.*) - at `\$\.([\w.]+)(.*)`", re.DOTALL)

S = TypeVar("S", bound=msgspec.Struct)


class ConfigError(Exception):
    """The configuration is invalid. The message names the setting and, where it is known, its source."""


def variable_name(name: Name) -> str:
    """Return the environment variable of a setting: `limits.connections` is SEALOG_LIMITS_CONNECTIONS."""
    return PREFIX + "_".join(name).upper()


@cache
def _root(struct: type[msgspec.Struct]) -> types.Type:
    return types.type_info(struct)


def _without_none(kind: types.Type) -> types.Type:
    if isinstance(kind, types.UnionType):
        return next(member for member in kind.types if not isinstance(member, types.NoneType))
    return kind


def _walk(kind: types.Type, name: Name = ()) -> Iterator[Name]:
    if isinstance(kind, types.StructType):
        for field in kind.fields:
            yield from _walk(_without_none(field.type), (*name, field.name))
    else:
        yield name


def variables(struct: type[msgspec.Struct]) -> dict[str, Name]:
    """Return all settings by their variable. A table with free keys, such as `listeners`, is one setting."""
    return {variable_name(name): name for name in _walk(_root(struct))}


def _parse(text: str, kind: types.Type) -> object:
    """Convert the text of a variable or a flag to the setting's type. Raises ValueError."""
    match kind:
        case types.BoolType():
            if text.lower() not in _BOOLEANS:
                raise ValueError(f"expected true or false, got {text!r}")
            return _BOOLEANS[text.lower()]
        case types.IntType() | types.FloatType():
            whole = isinstance(kind, types.IntType)
            try:
                return int(text) if whole else float(text)
            except ValueError:
                raise ValueError(f"expected {'an integer' if whole else 'a number'}, got {text!r}") from None
        case types.CollectionType() if not text.lstrip().startswith("["):
            return [_parse(item.strip(), kind.item_type) for item in text.split(",") if item.strip()]
        case types.CollectionType() | types.DictType() | types.StructType():
            try:
                return tomllib.loads(f"value = {text}")["value"]
            except tomllib.TOMLDecodeError:
                # The text is left out, because it may hold credentials.
                raise ValueError(
                    'expected a TOML array or inline table, such as ["a"] or {a = "b"}'
                ) from None
    return text


class Settings(Generic[S]):
    """The values given for `struct`. A later value replaces an earlier one, and tables are merged key by key.

    Every method that adds values raises ConfigError for an unknown name or for text of the wrong type.
    """

    def __init__(self, struct: type[S]) -> None:
        self._struct = struct
        self._values: dict[str, Any] = {}
        self._sources: dict[Name, str] = {}

    def add_file(self, path: str) -> None:
        """Add the contents of a TOML file. `{config_dir}` in a string stands for the file's directory."""
        try:
            values = tomllib.loads(Path(path).read_text(encoding="utf-8"))
        except (OSError, ValueError) as error:
            raise ConfigError(f"{path}: {error}") from error
        for key, value in values.items():
            self.add((key,), _expanded(value, str(Path(path).absolute().parent)), path)

    def add_environment(self, environment: Mapping[str, str]) -> None:
        """Add the variables that name a setting. An empty variable counts as not set."""
        for variable, name in variables(self._struct).items():
            if text := environment.get(variable):
                self.add_text(name, text, f"${variable}")

    def add_assignments(self, assignments: Iterable[str]) -> None:
        """Add the arguments of `--set`, each NAME=VALUE."""
        for assignment in assignments:
            dotted, equals, text = assignment.partition("=")
            if not equals:
                raise ConfigError(f"--set {dotted}: expected NAME=VALUE")
            self.add_text(tuple(dotted.strip().split(".")), text, "--set")

    def add_text(self, name: Name, text: str, source: str) -> None:
        """Add a value in the syntax of variables and flags."""
        kind = self._type_of(name, source)
        try:
            value = _parse(text, kind)
        except ValueError as error:
            raise ConfigError(f"{source}: {'.'.join(name)}: {error}") from None
        self.add(name, value, source)

    def add(self, name: Name, value: object, source: str) -> None:
        """Add a decoded value. `build` checks its type and its range."""
        is_table = isinstance(self._type_of(name, source), types.StructType | types.DictType)
        if is_table and not isinstance(value, Mapping):
            raise ConfigError(f"{source}: {'.'.join(name)}: expected a table")
        table = self._values
        for key in name[:-1]:
            table = table.setdefault(key, {})
        self._sources[name] = source
        if is_table and isinstance(value, Mapping):
            table.setdefault(name[-1], {})
            for key, item in value.items():
                self.add((*name, key), item, source)
        else:
            table[name[-1]] = value

    def _type_of(self, name: Name, source: str) -> types.Type:
        kind = _root(self._struct)
        for key in name:
            if isinstance(kind, types.DictType):
                kind = kind.value_type
                continue
            fields = {one.name: one.type for one in kind.fields} if isinstance(kind, types.StructType) else {}
            if key not in fields:
                dotted = ".".join(name)
                known = [".".join(one) for one in variables(self._struct).values()]
                hint = "".join(
                    f"; did you mean {one}?" for one in difflib.get_close_matches(dotted, known, 1, 0.7)
                )
                raise ConfigError(f"{source}: unknown setting {dotted}{hint}")
            kind = _without_none(fields[key])
        return kind

    def source(self, name: Name) -> str:
        """Return the file, variable or flag that set a value, or `DEFAULT`."""
        return self._sources.get(name, DEFAULT)

    def build(self) -> S:
        """Return the struct, with defaults for all that was not given.

        Raises:
            ConfigError: A value has the wrong type or is out of range, or a table lacks a required setting.
        """
        try:
            return msgspec.convert(self._values, self._struct)
        except msgspec.ValidationError as error:
            located = _ERROR_LOCATION.fullmatch(str(error))
            if located is None:
                raise ConfigError(str(error)) from error
            problem, dotted, rest = located.groups()
            name = tuple(dotted.split("."))
            # The error may concern a table, whose values can come from several sources.
            sources = dict.fromkeys(
                source for one, source in self._sources.items() if one[: len(name)] == name
            )
            if not rest and isinstance(kind := self._type_of(name, ""), types.LiteralType):
                problem = f"expected one of {', '.join(map(str, kind.values))}"
            raise ConfigError(f"{', '.join(sources)}: {dotted}{rest}: {problem}") from error


def _expanded(value: object, directory: str) -> object:
    if isinstance(value, dict):
        return {key: _expanded(one, directory) for key, one in value.items()}
    return value.replace("{config_dir}", directory) if isinstance(value, str) else value
