"""Finds the external programs, such as compilers, that some tests need.

If a program is missing, its tests are skipped and listed. With SEALOG_REQUIRE_TOOLCHAINS=1 they fail instead.
"""

import os
import shutil
from typing import NoReturn

import pytest

from bench.systems import minio
from tests.support.left_out import leave_out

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


def missing_toolchain(name: str, purpose: str) -> NoReturn:
    """Skip the current test because a program is missing, or fail it if toolchains are required."""
    message = f"no {name}: {purpose}"
    if os.environ.get("SEALOG_REQUIRE_TOOLCHAINS") == "1":
        pytest.fail(message)
    leave_out(HEADING, message)
