"""The interpreted form of the modules that `wire.native` lists."""

from __future__ import annotations

import sys
from functools import cache
from importlib import util
from types import ModuleType

from wire import native

SOURCES = frozenset(str(native.source_path(module)) for module in native.MODULES)
"""The files that a tracer sees only when they run interpreted. Counts leave them out, to be the same both ways."""


@cache
def interpreted(module: str) -> ModuleType:
    """Return a separate, interpreted instance of a module."""
    spec = util.spec_from_file_location(f"{module}_interpreted", native.source_path(module))
    instance = sys.modules[spec.name] = util.module_from_spec(spec)
    spec.loader.exec_module(instance)
    return instance
