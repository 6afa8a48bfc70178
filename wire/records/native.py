"""Selects the compiled record walker if it was built from the current source, and the interpreted one otherwise.

`setup.py` puts the checksum of `walker.py` into the name of the extension module. After the source is edited, an
older build no longer has the name that is looked for, so it cannot shadow the edit.
"""

from __future__ import annotations

import zlib
from importlib import import_module, resources, util
from typing import TYPE_CHECKING, Final

__all__ = ("COMPILED_MODULE", "IS_COMPILED", "SLOW_WARNING", "MalformedRecordError", "RecordWalker")

_SOURCE: Final = resources.files("wire.records").joinpath("walker.py").read_bytes()
COMPILED_MODULE: Final = f"wire.records._walker_{zlib.crc32(_SOURCE):08x}"
IS_COMPILED: Final = util.find_spec(COMPILED_MODULE) is not None
SLOW_WARNING: Final = (
    "The record walker is not compiled, or its source changed after it was compiled, so produce requests are slow. "
    "Install a C compiler and the Python headers, then install sealog again."
)

if TYPE_CHECKING or not IS_COMPILED:
    from wire.records.walker import MalformedRecordError, RecordWalker
else:
    _compiled = import_module(COMPILED_MODULE)
    MalformedRecordError, RecordWalker = _compiled.MalformedRecordError, _compiled.RecordWalker
