"""The real disk works in a Python, a kernel or a sandbox that lacks an optional system call."""

import asyncio
import errno
import os
import subprocess
import sys
from contextlib import closing
from unittest.mock import Mock

import pytest

from storage.io import real_file
from storage.io.real_disk import RealDisk
from tests.support.broker_process import CHECKOUT

READ_WITHOUT_RWF_NOWAIT = """
import os, sys
vars(os).pop("RWF_NOWAIT", None)
from storage.io.real_disk import RealDisk
print(bytes(RealDisk(sys.argv[1], print).open("f").pread_cached(4, 0)).decode())
"""


@pytest.mark.parametrize("call", ["preadv", "posix_fallocate", "posix_fadvise", "eventfd"])
@pytest.mark.parametrize("refusal", [None, errno.ENOSYS, errno.EPERM])
async def test_file_is_written_flushed_and_read_without(call, refusal, tmp_path, monkeypatch):
    if refusal is not None:
        monkeypatch.setattr(os, call, Mock(side_effect=OSError(refusal, os.strerror(refusal))))
    else:
        monkeypatch.delattr(os, call)
    if refusal is None and call == "preadv":
        monkeypatch.setattr(real_file, "RWF_NOWAIT", None)
    loop = asyncio.get_running_loop()
    with (
        closing(RealDisk(tmp_path, loop.call_soon_threadsafe, readers=loop)) as disk,
        closing(disk.open("f", create=True)) as file,
    ):
        file.allocate(0, 4096)
        file.append([b"data"], 0)
        flushed = loop.create_future()
        disk.start_flush(file, flushed.set_result)
        assert await flushed is None
        file.will_read(6, 0)
        assert (file.pread_cached(6, 0), file.size()) == (b"data\0\0", 4096)


def test_file_is_read_in_a_python_without_rwf_nowait(tmp_path):
    """conda-forge builds such a Python. A new process is needed, because the flag is looked up on import."""
    (tmp_path / "f").write_text("data")
    command = [sys.executable, "-c", READ_WITHOUT_RWF_NOWAIT, tmp_path]
    run = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=False)
    assert run.stdout == "data\n", run.stderr
