"""Builds the compiled record walker. Everything else about the package is in pyproject.toml.

The extension is optional: without a C compiler the installation succeeds and the broker runs the walker interpreted.
In a checkout, `python setup.py build_ext --inplace` compiles it next to its source.
"""

import zlib
from pathlib import Path

from Cython.Build import cythonize
from setuptools import Extension, setup

SOURCE = Path("wire/records/walker.py")
# The bounds checks make the walker's small methods too large for the compiler to inline by itself.
ALWAYS_INLINE = ("CYTHON_INLINE", "inline __attribute__((always_inline))")

# The name contains the checksum of the source, so an outdated build is never imported. See wire/records/native.py.
name = f"_walker_{zlib.crc32(SOURCE.read_bytes()):08x}"
for build in SOURCE.parent.glob("_walker_*.so"):
    if not build.name.startswith(name):
        build.unlink()

(walker,) = cythonize(
    [Extension(f"wire.records.{name}", [str(SOURCE)], define_macros=[ALWAYS_INLINE])],
    build_dir=f"build/{name}",
    quiet=True,
    compiler_directives={"show_performance_hints": False},
)
walker.optional = True  # cythonize() does not carry this flag over
setup(ext_modules=[walker])
