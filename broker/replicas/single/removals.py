"""Removes unreferenced segment files in the background, and retries failures with backoff."""

from __future__ import annotations

import logging
from collections.abc import Callable

from storage.io.clock import Scheduler, Timer
from storage.io.disk import Disk
from storage.segment.files import delete_files
from storage.segment.format import sidecar_path

log = logging.getLogger("sealog")

FIRST_RETRY_MS = 1_000
LAST_RETRY_MS = 300_000


def _nothing() -> None:
    pass


class Removals:
    """Removes segment files in the background, and retries a failed removal with backoff.

    Use this only for paths that are never reused, since a retry would delete the new file.
    Files that remain at shutdown are removed by the next start, because no layout names them.
    """

    def __init__(self, disk: Disk, scheduler: Scheduler) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._retries: dict[str, Timer] = {}
        self._closed = False

    @property
    def waiting(self) -> list[str]:
        """The paths that could not be removed yet."""
        return list(self._retries)

    def close(self) -> None:
        self._closed = True
        for timer in self._retries.values():
            timer.cancel()
        self._retries.clear()

    def remove_segment(self, path: str, removed: Callable[[], None]) -> None:
        """Remove a segment's sidecar, then its file. Calls `removed` when the segment file is gone."""

        def remove_file() -> None:
            self._try(path, FIRST_RETRY_MS, removed, _nothing)

        sidecar = sidecar_path(path)
        if self._disk.exists(sidecar):
            self._try(sidecar, FIRST_RETRY_MS, _nothing, remove_file)
        else:
            remove_file()

    def remove_folder(self, directory: str, error: OSError, retry_ms: int = FIRST_RETRY_MS) -> None:
        """Schedule another attempt to remove a deleted topic's directory, after one failed with `error`."""
        if self._closed or directory in self._retries:
            return
        log.warning("cannot remove %s, retrying in %d s: %s", directory, retry_ms // 1000, error)

        def retry() -> None:
            del self._retries[directory]
            try:
                delete_files(self._disk, directory)
            except OSError as again:
                self.remove_folder(directory, again, min(2 * retry_ms, LAST_RETRY_MS))
            else:
                log.warning("removed %s after retrying", directory)

        self._retries[directory] = self._scheduler.call_later(retry_ms, retry)

    def _try(self, path: str, retry_ms: int, removed: Callable[[], None], tried: Callable[[], None]) -> None:
        """Start one attempt, and call `tried` after it whether or not it succeeds."""
        if self._closed:
            return
        self._retries.pop(path, None)

        def done(error: OSError | None) -> None:
            if self._closed:
                return
            if error is None or isinstance(error, FileNotFoundError):
                if retry_ms > FIRST_RETRY_MS:
                    log.warning("removed %s after retrying", path)
                removed()
            else:
                log.warning("cannot remove %s, retrying in %d s: %s", path, retry_ms // 1000, error)
                self._retries[path] = self._scheduler.call_later(
                    retry_ms, self._try, path, min(2 * retry_ms, LAST_RETRY_MS), removed, _nothing
                )
            tried()

        self._disk.start_remove(path, done)
