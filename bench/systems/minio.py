"""MinIO, an S3-compatible server for the tests and benchmarks of tiered storage.

The program is conda-forge's `minio-server`. It is installed into .cache on first use.
"""

from __future__ import annotations

import contextlib
import fcntl
import http.client
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from bench.systems.server_process import CHECKOUT, ServerProcess

VERSION = "2025.01.20.14.49.07"
INSTALLERS = ("micromamba", "mamba", "conda")
BUCKET = "sealog"

_PROGRAM = CHECKOUT / ".cache" / f"minio-{VERSION}"
_USER = "sealog-test"
_PASSWORD = "sealog-test-password"


class MinioUnavailable(Exception):
    """MinIO is not cached and cannot be installed."""


def install() -> Path:
    """Return the path of the MinIO program, installing it unless it is cached.

    Raises:
        MinioUnavailable: None of `INSTALLERS` is on the PATH, or the installation failed.
    """
    _PROGRAM.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{_PROGRAM}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Test processes run in parallel.
        if not _PROGRAM.exists():
            _download()
    return _PROGRAM


def _download() -> None:
    installer = next(filter(None, map(shutil.which, INSTALLERS)), None)
    if installer is None:
        raise MinioUnavailable(
            f"MinIO is installed with one of {', '.join(INSTALLERS)}, and none is on the PATH"
        )
    with tempfile.TemporaryDirectory(dir=_PROGRAM.parent) as scratch:
        prefix = Path(scratch) / "environment"
        channel = ("--override-channels", "-c", "conda-forge")
        command = [installer, "create", "-y", "-q", "-p", str(prefix), *channel, f"minio-server={VERSION}"]
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if result.returncode:
            raise MinioUnavailable(
                f"`{' '.join(command)}` failed:\n{(result.stdout + result.stderr)[-2000:]}"
            )
        # The program is statically linked, so the rest of the environment is not needed.
        (prefix / "bin" / "minio").replace(_PROGRAM)


class MinioProcess(ServerProcess):
    """A MinIO server with one bucket, `BUCKET`. Raises MinioUnavailable like `install`."""

    start_timeout_s = 120.0

    def __init__(self, data: Path, *, niceness: int = 0) -> None:
        settings = {
            "MINIO_ROOT_USER": _USER,
            "MINIO_ROOT_PASSWORD": _PASSWORD,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
            "MINIO_CI_CD": "on",  # Accepts a directory on the root file system, and preallocates less memory.
        }
        super().__init__(data, env=settings)
        self._program = install()
        self._niceness = niceness
        (data / BUCKET).mkdir(parents=True, exist_ok=True)

    @property
    def client_env(self) -> dict[str, str]:
        """The environment variables with which an S3 client reaches this server."""
        return {
            "AWS_ENDPOINT_URL": f"http://{self.address}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": _USER,
            "AWS_SECRET_ACCESS_KEY": _PASSWORD,
        }

    @property
    def client_options(self) -> dict[str, str]:
        """The same as `client_env`, as options of `storage.tiered.urls.open_store`."""
        return {
            "endpoint": f"http://{self.address}",
            "region": "us-east-1",
            "access_key_id": _USER,
            "secret_access_key": _PASSWORD,
        }

    def url(self, prefix: str) -> str:
        """Return the URL of a prefix in the bucket."""
        return f"s3://{BUCKET}/{prefix}"

    def command(self) -> Sequence[str]:
        # Without --certs-dir, MinIO creates ~/.minio.
        options = ("--quiet", "--address", self.address, "--certs-dir", f"{self.data}-certs")
        return ["nice", "-n", str(self._niceness), str(self._program), "server", *options, str(self.data)]

    def start(self) -> Self:
        super().start()
        assert self.process is not None
        # With Linux's autogroups, a process in its own session competes as a group, whatever its own nice value is.
        with contextlib.suppress(FileNotFoundError):
            if self._niceness:
                Path(f"/proc/{self.process.pid}/autogroup").write_text(str(self._niceness))
        return self

    def is_ready(self) -> bool:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=5)
        try:
            connection.request("GET", "/minio/health/cluster")
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()
