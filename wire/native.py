"""Imports the compiled form of the modules on the request path. See docs/internals/compiled-modules.md.

Each module in `MODULES` is ordinary Python. `setup.py` compiles it with Cython into a file next to the source, whose
name contains the source's checksum. Python's own import system ignores such a name. The finder in this module loads
the file only if the checksum matches, so an outdated build can never shadow an edit.

Set SEALOG_INTERPRETED=1 to ignore all builds. `setup.py` and `./run` execute this file before anything is installed,
so it imports only the standard library.
"""

from __future__ import annotations

import os
import sys
import zlib
from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Final

MODULES: Final = (
    "storage.io.histogram",
    "storage.log.reader",
    "storage.segment.entry_framing",
    "wire.codec.fetch_codec",
    "wire.codec.header",
    "wire.codec.produce_codec",
    "wire.connection",
    "wire.framing",
    "wire.records.walker",
)
INTERPRETED: Final = os.environ.get("SEALOG_INTERPRETED") == "1"

_ROOT: Final = Path(__file__).parents[1]


def source_path(module: str) -> Path:
    """Return the source file of one of `MODULES`."""
    return _ROOT / f"{module.replace('.', '/')}.py"


def build_path(module: str) -> Path:
    """Return the file that a build of the module's current source has. Raises OSError without a source file."""
    source = source_path(module)
    return source.with_name(f"{source.stem}.{zlib.crc32(source.read_bytes()):08x}{EXTENSION_SUFFIXES[0]}")


def is_compiled(module: str) -> bool:
    """Return whether an import of one of `MODULES` gets the compiled form."""
    # There is no source file if the package is imported from a zip archive, as on a Spark executor.
    return not INTERPRETED and source_path(module).is_file() and build_path(module).is_file()


def slowness_warning() -> str | None:
    """Return a warning for the operator if any of `MODULES` runs interpreted although that was not asked for."""
    interpreted = [module for module in MODULES if not is_compiled(module)]
    if INTERPRETED or not interpreted:
        return None
    return (
        f"Requests are slow, because these modules are not compiled or have changed since: {', '.join(interpreted)}. "
        "Install a C compiler and the Python headers, then install sealog again."
    )


class _Finder:
    """A `sys.meta_path` finder for the builds of `MODULES`."""

    @staticmethod
    def find_spec(
        fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in MODULES and is_compiled(fullname):
            return spec_from_file_location(fullname, build_path(fullname))
        return None


def install() -> None:
    """Make later imports of `MODULES` prefer their builds. Each package that has one of them calls this."""
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)


if __name__ == "__main__":
    print(*(build_path(module).name for module in MODULES))
