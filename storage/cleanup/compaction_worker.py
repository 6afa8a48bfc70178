"""Runs one cleanup job: `python -m storage.cleanup.compaction_worker DATA_DIRECTORY BROKER_PID`.

A separate, low-priority process keeps record decoding off the broker's event loop. It reads a msgpack `Job` from stdin
and writes the `Outcome` to stdout. On failure it prints the reason to stderr and exits with status 1.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

import msgspec

from storage.cleanup.compaction_job import Job
from storage.cleanup.compaction_rewrite import rewrite
from storage.io.real_disk import RealDisk
from storage.segment.format import CorruptLog
from wire.errors import KafkaError

NICENESS = 10
PR_SET_PDEATHSIG = 1


def main() -> int:
    # A job that outlived a killed broker could overwrite the segments of the restarted one.
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != int(sys.argv[2]):
        print("the broker has exited", file=sys.stderr)
        return 1
    os.nice(NICENESS)
    job = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=Job)
    disk = RealDisk(sys.argv[1], lambda callback, *args: callback(*args))
    try:
        outcome = rewrite(disk, job)
    except (CorruptLog, KafkaError, OSError) as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr)
        return 1
    finally:
        disk.close()
    sys.stdout.buffer.write(msgspec.msgpack.encode(outcome))
    return 0


if __name__ == "__main__":
    sys.exit(main())
