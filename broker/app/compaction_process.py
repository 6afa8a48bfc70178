"""Runs cleanup jobs in a child process (`storage.cleanup.compaction_worker`), one at a time."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from typing import Final

import msgspec

from storage.cleanup.compaction_job import Job, JobDone, Outcome

MAX_ERROR_CHARACTERS: Final = 2_000


class CompactionProcess:
    """The `Worker` for the data directory `root`."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._task: asyncio.Task[None] | None = None

    def run(self, job: Job, done: JobDone) -> None:
        self._task = asyncio.get_running_loop().create_task(self._report(job, done))

    async def close(self) -> None:
        """Kill the running job. The next start removes what it has written."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task

    async def _report(self, job: Job, done: JobDone) -> None:
        try:
            result = await self._run(job)
        except (OSError, msgspec.DecodeError) as error:
            result = f"cannot run the worker process: {error}"
        done(result)

    async def _run(self, job: Job) -> Outcome | str:
        # The child must import the same modules as this process. Without -P, Python would search the working
        # directory first, where any storage.py would shadow the package.
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",
            "-m",
            "storage.cleanup.compaction_worker",
            self._root,
            str(os.getpid()),
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            output, errors = await process.communicate(msgspec.msgpack.encode(job))
        except asyncio.CancelledError:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
            raise
        if process.returncode == 0:
            return msgspec.msgpack.decode(output, type=Outcome)
        reason = errors.decode(errors="replace").strip()[-MAX_ERROR_CHARACTERS:]
        return reason or f"the worker process ended with status {process.returncode}"
