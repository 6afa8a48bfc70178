"""Keeps two dependencies from importing libraries that a broker does not use."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from typing import cast


def avoid_unused_imports() -> None:
    """Call before the broker's modules are imported. It affects the whole process."""
    # The message schemas import this testing library if it is installed, which wastes a second and 20 MB.
    cast(dict[str, object], sys.modules).setdefault("hypothesis", None)
    if "crc32c" not in sys.modules:
        _import_only_crc32c_function()


def _import_only_crc32c_function() -> None:
    """The package's `__init__` imports `importlib.metadata`, and with it `email` and `zipfile`, which take 2.5 MB."""
    spec = importlib.util.find_spec("crc32c")
    if spec is None or spec.submodule_search_locations is None:
        return
    package = sys.modules["crc32c"] = importlib.util.module_from_spec(spec)
    try:
        vars(package)["crc32c"] = importlib.import_module("crc32c._crc32c").crc32c
    except (ImportError, AttributeError):
        del sys.modules["crc32c"]  # This version is laid out differently, so it is imported as usual.
