"""Finds the external programs, such as compilers, that some tests need.

If a program is missing, its tests are skipped and listed. With SEALOG_REQUIRE_TOOLCHAINS=1 they fail instead.
"""

import os
import shutil
from importlib import import_module
from types import ModuleType
from typing import NoReturn

import pytest

from bench.systems import minio
from tests.support.left_out import leave_out
from wire import native

HEADING = "left out: a program is missing here"


def require_program(name: str, purpose: str) -> str:
    """Return the path of a program. Skips or fails the current test if the program is missing."""
    found = shutil.which(name)
    if found is None:
        missing_toolchain(name, purpose)
    return found


def require_minio() -> None:
    """Install MinIO unless it is cached. Skips or fails the current test if that is not possible."""
    try:
        minio.install()
    except minio.MinioUnavailable as error:
        missing_toolchain("MinIO", f"tiered storage cannot be tested against an S3 server: {error}")


def require_compiled(module: str) -> ModuleType:
    """Return the compiled form of one of `wire.native.MODULES`. Skips or fails the current test if there is none."""
    if native.INTERPRETED:
        pytest.skip("SEALOG_INTERPRETED=1 turns the compiled modules off")
    if not native.is_compiled(module):
        missing_toolchain(f"build of {module}", "run `python setup.py build_ext --inplace` with a C compiler")
    return import_module(module)


def missing_toolchain(name: str, purpose: str) -> NoReturn:
    """Skip the current test because a program is missing, or fail it if toolchains are required."""
    message = f"no {name}: {purpose}"
    if os.environ.get("SEALOG_REQUIRE_TOOLCHAINS") == "1":
        pytest.fail(message)
    leave_out(HEADING, message)
