"""The process that runs a broker's writes to the object store: `python -m storage.tiered.worker`.

A separate, low-priority process keeps checksums, TLS and copying from competing with the event loop for the
interpreter lock. It reads frames from stdin, each an 8-byte size and a pickle: first (data directory, URLs, options),
then one job at a time. It answers each job with one frame, and exits when the broker closes the pipe.
"""

from __future__ import annotations

import os
import pickle
import signal
import struct
import sys
from typing import Any, Final

from storage.io.real_disk import RealDisk
from storage.tiered import jobs
from storage.tiered.store import StoreError
from storage.tiered.urls import open_store

NICENESS: Final = 10
FRAME_SIZE: Final = struct.Struct(">Q")


def frame(value: object) -> bytes:
    data = pickle.dumps(value)
    return FRAME_SIZE.pack(len(data)) + data


def _receive() -> Any:
    head = sys.stdin.buffer.read(FRAME_SIZE.size)
    if len(head) < FRAME_SIZE.size:
        sys.exit(0)
    return pickle.loads(sys.stdin.buffer.read(FRAME_SIZE.unpack(head)[0]))


def main() -> None:
    os.nice(NICENESS)
    signal.signal(
        signal.SIGINT, signal.SIG_IGN
    )  # Ctrl-C reaches the whole process group; the broker ends this one.
    root, url, restore_url, options = _receive()
    disk = RealDisk(root, lambda callback, *args: callback(*args), make=False)
    bucket: jobs.Bucket | None = None
    while True:
        job = _receive()
        try:
            bucket = bucket or jobs.Bucket(
                open_store(url, options),
                disk,
                source=open_store(restore_url, options) if restore_url else None,
            )
            result = jobs.run(job, bucket)
        except StoreError as error:
            result = jobs.Failure(str(error))
        try:
            sys.stdout.buffer.write(frame(result))
            sys.stdout.buffer.flush()
        except BrokenPipeError:
            os._exit(0)  # The broker was killed. A normal exit would try to flush again.


if __name__ == "__main__":
    main()
