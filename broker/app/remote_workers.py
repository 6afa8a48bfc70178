"""The real `Workers` of tiered storage: threads for reads, and a child process for writes. Both start on first use."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import pickle
import queue
import sys
import threading
from collections import OrderedDict
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any, Final, TypeVar

from broker.config.broker_config import BrokerConfig
from storage.io.disk import Disk
from storage.tiered import jobs, manifest
from storage.tiered.jobs import Bucket, Failure
from storage.tiered.store import StoreError
from storage.tiered.urls import open_store
from storage.tiered.worker import FRAME_SIZE, frame

log = logging.getLogger("sealog")

T = TypeVar("T")

DEFAULT_DIRECTORY: Final = "remote"
"""A single broker's object store if none is configured, relative to the data directory."""
DOCUMENT_CACHE_BYTES: Final = 4 << 20
"""The encoded size of the cached manifests, pages and indexes. Decoded, they take about five times as much."""


class RemoteWorkers:
    """Runs jobs on the object store that `config` names."""

    def __init__(self, config: BrokerConfig, disk: Disk) -> None:
        self._root = str(Path(config.data).resolve())
        self._settings = config.remote_storage
        self._url = self._settings.url or f"{self._root}/{DEFAULT_DIRECTORY}"
        self._disk = disk
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        self._reads: queue.SimpleQueue[tuple[Callable[[Bucket], Any], Callable[[Any], None]]] = (
            queue.SimpleQueue()
        )
        self._has_threads = False
        self._lock = threading.Lock()
        self._documents: OrderedDict[str, tuple[Any, int]] = OrderedDict()
        self._document_bytes = 0
        self._process: asyncio.subprocess.Process | None = None
        self._writes: set[asyncio.Task[None]] = set()
        self._process_lock = asyncio.Lock()

    async def close(self) -> None:
        """Kill the running write and drop all results. What the write has left in the store is swept later."""
        self._is_closed = True
        for task in self._writes:
            task.cancel()
        await asyncio.gather(*self._writes, return_exceptions=True)
        await self._stop_process()

    # Reads.

    def read(self, job: Callable[[Bucket], T], done: Callable[[T | Failure], None]) -> None:
        if not self._has_threads:
            self._has_threads = True
            # Daemon threads, so that a store that does not answer cannot delay a shutdown.
            for number in range(self._settings.read_threads):
                threading.Thread(target=self._serve_reads, name=f"remote-read-{number}", daemon=True).start()
        self._reads.put((job, done))

    def _serve_reads(self) -> None:
        while True:
            job, done = self._reads.get()
            try:
                result = jobs.run(job, self._bucket)
            except StoreError as error:
                result = Failure(str(error))
            except Exception as error:
                log.exception("a read from the object store failed unexpectedly")
                result = Failure(repr(error))
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._deliver, done, result)
            del job, done, result

    def _deliver(self, done: Callable[[Any], None], result: object) -> None:
        if not self._is_closed:
            done(result)

    @cached_property
    def _bucket(self) -> Bucket:
        options, restore_url = self._settings.options, self._settings.restore_url
        source = open_store(restore_url, options) if restore_url else None
        return Bucket(open_store(self._url, options), self._disk, self._load, source)

    def _load(self, key: str, kind: type[Any]) -> Any:
        """Read a document through an LRU cache. Documents never change."""
        with self._lock:
            if key in self._documents:
                self._documents.move_to_end(key)
                return self._documents[key][0]
        data = bytes(self._bucket.store.get(key))
        document = manifest.decode(data, kind, key)
        with self._lock:
            if key not in self._documents:
                self._documents[key] = document, len(data)
                self._document_bytes += len(data)
            while self._document_bytes > DOCUMENT_CACHE_BYTES and len(self._documents) > 1:
                self._document_bytes -= self._documents.popitem(last=False)[1][1]
        return document

    # Writes.

    def write(self, job: Callable[[Bucket], T], done: Callable[[T | Failure], None]) -> None:
        if not self._is_closed:
            task = self._loop.create_task(self._report(job, done))
            self._writes.add(task)
            task.add_done_callback(self._writes.discard)

    async def _report(self, job: Callable[[Bucket], Any], done: Callable[[Any], None]) -> None:
        async with self._process_lock:
            try:
                result = await self._run(job)
            except (OSError, asyncio.IncompleteReadError) as error:
                await self._stop_process()
                result = Failure(f"the upload process has failed and will be started again: {error}")
        self._loop.call_soon(self._deliver, done, result)

    async def _run(self, job: Callable[[Bucket], Any]) -> Any:
        request = frame(job)
        if self._process is None:
            # Without -P, Python would search the working directory first, where a storage.py would shadow the package.
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "storage.tiered.worker"),
                env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
            )
            # Through the pipe, because arguments would show the credentials to other users.
            request = (
                frame((self._root, self._url, self._settings.restore_url, self._settings.options)) + request
            )
        requests, responses = self._process.stdin, self._process.stdout
        assert requests is not None
        assert responses is not None
        if self._process.returncode is not None or requests.is_closing():
            raise BrokenPipeError(f"it ended with status {self._process.returncode}")
        requests.write(request)
        await requests.drain()
        (size,) = FRAME_SIZE.unpack(await responses.readexactly(FRAME_SIZE.size))
        return pickle.loads(await responses.readexactly(size))

    async def _stop_process(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
