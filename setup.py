"""Compiles the modules that wire/native.py lists. Everything else about the package is in pyproject.toml.

Compiling is optional: without a C compiler the installation succeeds, and the same sources run interpreted. In a
checkout, `python setup.py build_ext --inplace` compiles the modules that have changed.
"""

import os
import runpy
from pathlib import Path

from Cython.Build import cythonize
from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

native = runpy.run_path("wire/native.py")
BUILDS = {module: native["build_path"](module) for module in native["MODULES"]}

DIRECTIVES = {"language_level": 3, "auto_pickle": False, "show_performance_hints": False}
# The bounds checks make small methods too large for the C compiler to inline by itself.
ALWAYS_INLINE = ("CYTHON_INLINE", "inline __attribute__((always_inline))")


class BuildWithChecksums(build_ext):
    """Puts the checksum of the source into the name of each build, and removes the builds of other sources."""

    def get_ext_filename(self, fullname):
        # setuptools passes the dotted name in some places, and only its last part in others.
        (module,) = [one for one in BUILDS if fullname in (one, one.rpartition(".")[2])]
        return str(Path(*fullname.split(".")).with_name(BUILDS[module].name))

    def run(self):
        # `./run` builds in place before it installs, and pip would compile everything again.
        if not (self.editable_mode and all(build.is_file() for build in BUILDS.values())):
            super().run()

    def build_extensions(self):
        for extension in self.extensions:
            self._translate(extension)
        self.parallel = self.parallel or os.cpu_count()
        super().build_extensions()

    def _translate(self, extension):
        """Replace the extension's Python source by C. This is not thread-safe, unlike the C compiler's step."""
        build = BUILDS[extension.name]
        stem, checksum = build.name.split(".")[:2]
        for folder in (build.parent, Path(self.get_ext_fullpath(extension.name)).parent):
            for old in folder.glob(f"{stem}.*.so"):
                if not old.name.startswith(f"{stem}.{checksum}."):
                    old.unlink()
        (translated,) = cythonize(
            [extension], build_dir=f"build/cython/{checksum}", quiet=True, compiler_directives=DIRECTIVES
        )
        extension.sources = translated.sources


setup(
    cmdclass={"build_ext": BuildWithChecksums},
    ext_modules=[
        Extension(
            module,
            [f"{module.replace('.', '/')}.py"],
            define_macros=[ALWAYS_INLINE],
            extra_compile_args=["-g0"],  # debug information takes a third of the compiler's time
            optional=True,
        )
        for module in BUILDS
    ],
)
