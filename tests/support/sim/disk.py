"""An in-memory disk that can lose, tear, delay and fail writes.

The disk keeps two versions of everything: the page cache and the device. After a power cut (`crash`), a seed
decides which unflushed changes survive: an old or a newer version of each 512-byte sector, an old or a newer size
of each file, and any subset of the changes to each directory. A process kill (`kill`) loses no writes. Space that
was allocated but never written reads as zeros, as `posix_fallocate` guarantees.
"""

from __future__ import annotations

import errno
import os
import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache, partial
from typing import Any

from storage.io.disk import ColdRead, FlushDone, Span

SECTOR_BYTES = 512
TOTAL_BYTES = 1 << 40


class PowerCut(BaseException):
    """The machine lost power. Derives from BaseException so that the code under test cannot catch it and continue."""


class Content:
    """The bytes of a file. Trailing zeros take no memory, because most of a log file is preallocated space."""

    __slots__ = ("_head", "_size")

    def __init__(self, data: bytes | bytearray = b"") -> None:
        self._head = bytearray(data)
        self._size = len(data)

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return self.read(0, self._size)

    def copy(self) -> Content:
        result = Content(self._head)
        result._size = self._size
        return result

    def read(self, position: int, size: int) -> bytes:
        found = bytes(memoryview(self._head)[position : position + size]) if size > 0 else b""
        return found if len(found) == size else found.ljust(min(size, self._size - position), b"\0")

    def apply(self, position: int, data: bytes | None) -> None:
        """Write `data` at `position`. If `data` is None, set the file size to `position`."""
        if data is None:
            del self._head[position:]
            self._size = position
            return
        head, end = self._head, position + len(data)
        if position > len(head):
            head.extend(bytes(position - len(head)))
        head[position:end] = data
        if end > self._size:
            self._size = end


class Inode:
    """One file: its content in the page cache (`cached`) and on the device (`durable`), and the unflushed changes."""

    __slots__ = ("cached", "durable", "flushing", "lost", "pending")

    def __init__(self, content: Content | None = None) -> None:
        self.cached = Content() if content is None else content.copy()
        self.durable = self.cached.copy()
        # In order: (position, data) for a write, (size, None) for a size change.
        self.pending: list[tuple[int, bytes | None]] = []
        # Changes whose flush failed. A later flush does not write them; the caller has to write the data again.
        self.lost: list[tuple[int, bytes | None]] = []
        # The file through which the latest flush in flight was started.
        self.flushing: SimFile | None = None

    def change(self, position: int, data: bytes | None) -> None:
        self.cached.apply(position, data)
        self.pending.append((position, data))

    def settle(self, count: int) -> None:
        """Make the first `count` pending changes durable."""
        for position, data in self.pending[:count]:
            self.durable.apply(position, data)
        del self.pending[:count]

    def lose(self, count: int) -> None:
        """Fail the flush of the first `count` pending changes. As on Linux, their pages then count as clean."""
        self.lost += self.pending[:count]
        del self.pending[:count]

    def after_crash(self, rng: random.Random, mode: str) -> Content:
        pending = self.lost + self.pending
        total = len(pending)
        if mode == "random":
            mode = rng.choice(("none", "all", "prefix", "sectors", "sectors"))
        if mode == "none" or not total:
            return self.durable
        if mode == "all":
            return self.cached
        if mode == "prefix":
            result = self.durable.copy()
            cut = rng.randrange(total)
            for position, data in pending[:cut]:
                result.apply(position, data)
            position, data = pending[cut]
            if data is not None:
                end = rng.randrange(position, position + len(data) + 1) // SECTOR_BYTES * SECTOR_BYTES
                result.apply(position, data[: max(0, end - position)])
            return result
        versions: dict[int, int] = {}
        size = len(self.durable)
        size_version = rng.randrange(total + 1)
        image = self.durable.copy()
        image.apply(max(len(self.cached), len(self.durable)), None)
        for index, (position, data) in enumerate(pending):
            if data is None:
                first, end = position, len(image)
                data = bytes(max(0, end - first))
                if index < size_version:
                    size = position
            else:
                first, end = position, position + len(data)
                if index < size_version:
                    size = max(size, end)
            if end > len(image):
                image.apply(end, None)
            at = first
            while at < end:
                sector = at // SECTOR_BYTES
                stop = min(end, (sector + 1) * SECTOR_BYTES)
                if sector not in versions:
                    versions[sector] = rng.choice((0, total, rng.randrange(total + 1)))
                if index < versions[sector]:
                    image.apply(at, data[at - first : stop - first])
                at = stop
        image.apply(size, None)
        return image


class Directory:
    """One directory: its cached and its durable entries. In a pending change, `None` removes a name."""

    __slots__ = ("cached", "durable", "pending")

    def __init__(self) -> None:
        self.cached: dict[str, Inode | Directory] = {}
        self.durable: dict[str, Inode | Directory] = {}
        self.pending: list[dict[str, Inode | Directory | None]] = []

    def change(self, names: dict[str, Inode | Directory | None]) -> None:
        rename_names(self.cached, names)
        self.pending.append(names)

    def settle(self, count: int) -> None:
        for names in self.pending[:count]:
            rename_names(self.durable, names)
        del self.pending[:count]


def rename_names(entries: dict[str, Inode | Directory], names: dict[str, Inode | Directory | None]) -> None:
    for name, node in names.items():
        if node is None:
            entries.pop(name, None)
        else:
            entries[name] = node


class SimFile:
    """An open file of a `SimDisk`. As in POSIX, it stays usable after its name is removed."""

    def __init__(self, disk: SimDisk, path: str, inode: Inode, *, writable: bool) -> None:
        self.path = path
        self._disk = disk
        self._inode = inode
        self._writable = writable
        self._open = True
        self._queued: list[tuple[int, bytes]] = []
        """The appends that wait for a slow device. A killed process loses them."""
        self._in_progress: list[list[FlushDone]] = []
        """For each such append whose end has not been reported, the callbacks that wait for it."""
        self._write_error: OSError | None = None

    def _check(self, *, write: bool = False) -> None:
        self._disk.check_alive()
        if not self._open:
            raise OSError(errno.EBADF, "file is closed", self.path)
        if write and not self._writable:
            raise OSError(errno.EBADF, "file is open for reading only", self.path)

    def pread(self, size_bytes: int, position: int) -> bytes:
        self._check()
        if self._is_cold(size_bytes, position):
            self._disk.waits.append(("read", self.path))
        self._disk.reads[self.path] += 1
        self._disk.meet("read", self.path)
        found = self._inode.cached.read(position, size_bytes)
        for at, data in self._queued:
            start, end = max(at, position), min(at + len(data), position + size_bytes)
            if start < end:
                found = found[: start - position] + data[start - at : end - at] + found[end - position :]
        return found

    def _is_cold(self, size_bytes: int, position: int) -> bool:
        loaded = self._disk.evicted.get(self._inode)
        return loaded is not None and not loaded.issuperset(self._pages(size_bytes, position))

    def _pages(self, size_bytes: int, position: int) -> range:
        return range(position >> 12, (min(position + size_bytes, len(self._inode.cached)) + 4095) >> 12)

    def pread_cached(self, size_bytes: int, position: int) -> bytes:
        self._check()
        if self._is_cold(size_bytes, position):
            raise ColdRead(self, [(position, size_bytes)])
        return self.pread(size_bytes, position)

    def start_load(self, spans: Sequence[Span], done: Callable[[], None]) -> None:
        def loaded() -> None:
            if self._disk.is_alive:
                for position, size_bytes in spans if self._disk.keeps_loads else ():
                    self._disk.evicted.get(self._inode, set()).update(self._pages(size_bytes, position))
                done()

        self._disk.scheduler.call_later(self._disk.load_delay_ms, loaded)

    def append(self, buffers: Sequence[Any], position: int) -> int:
        delay_ms = self._disk.write_delay_ms(self.path)
        if not delay_ms and not self.is_behind and not self._disk.is_hung("write", self.path):
            return self.pwritev(buffers, position)
        self._check(write=True)
        if self._write_error is not None:
            raise self._write_error
        write = position, b"".join(buffers)
        self._queued.append(write)
        self._in_progress.append([])
        self._disk.scheduler.call_later(delay_ms, self._disk.complete, "write", self.path, self._appended)
        return len(write[1])

    def _appended(self) -> None:
        if self._disk.is_alive:
            if len(self._queued) == len(self._in_progress):
                self._write_queued()
            for done in self._in_progress.pop(0):
                self._disk.scheduler.call_soon(done, self._write_error)

    def _write_queued(self) -> None:
        position, data = self._queued.pop(0)
        try:
            if self._write_error is None:
                self._write(data, position)
        except OSError as error:
            self._write_error = error

    @property
    def is_behind(self) -> bool:
        return bool(self._in_progress) or self._write_error is not None

    def when_written(self, done: FlushDone) -> None:
        assert self.is_behind
        if self._in_progress:
            self._in_progress[-1].append(done)
        else:
            self._disk.scheduler.call_soon(done, self._write_error)

    def _empty_queue(self) -> None:
        while self._queued and self._disk.is_alive:
            self._disk.waits.append(("write", self.path))
            self._disk.block("write", self.path)
            self._write_queued()

    def drain(self) -> None:
        self._empty_queue()
        if self._write_error is not None:
            raise self._write_error

    def will_read(self, size_bytes: int, position: int) -> None:
        self._check()
        self._disk.hints.append((self.path, position, size_bytes))

    def pwritev(self, buffers: Sequence[Any], position: int) -> int:
        self._check(write=True)
        self.drain()
        if self._disk.write_delay_ms(self.path):
            self._disk.waits.append(("write", self.path))
        return self._write(b"".join(buffers), position)

    def _write(self, data: bytes, position: int) -> int:
        self._disk.meet("write", self.path)
        self._disk.writes[self.path] += 1
        self._inode.change(position, data)
        return len(data)

    def size(self) -> int:
        self._check()
        self._empty_queue()
        return len(self._inode.cached)

    def allocate(self, position: int, size_bytes: int) -> None:
        self._check(write=True)
        self._disk.meet("allocate", self.path)
        if position + size_bytes > len(self._inode.cached):
            self._inode.change(position + size_bytes, None)

    def truncate(self, size_bytes: int) -> None:
        self._check(write=True)
        self.drain()
        self._disk.meet("truncate", self.path)
        self._inode.change(size_bytes, None)

    def flush(self) -> None:
        self._check()
        self.drain()
        self._disk.flush_now(self.path, self._inode)

    def close(self) -> None:
        self._empty_queue()
        self._open = False
        self._disk.open_files.discard(self)

    @property
    def inode(self) -> Inode:
        return self._inode


class SimMemory:
    """A `storage.io.disk.SharedMemory`."""

    def __init__(self) -> None:
        self.regions: dict[int, list[bytearray]] = {}

    def read(self, key: int) -> bytes | None:
        return b"".join(self.regions[key]) if key in self.regions else None

    def extend(self, key: int, size_bytes: int) -> memoryview:
        self.regions.setdefault(key, []).append(bytearray(size_bytes))
        return memoryview(self.regions[key][-1])

    def remove(self, key: int) -> None:
        self.regions.pop(key, None)

    def remove_abandoned(self) -> None:
        self.regions = dict(list(self.regions.items())[-1:])


class SimDisk:
    """An in-memory `storage.io.disk.Disk`.

    `flush_delay_ms` is in virtual time, and is a number or a function of the path. `stop_after` schedules a power
    cut and `fail` injects I/O errors.
    """

    def __init__(
        self,
        scheduler: Any = None,
        *,
        flush_delay_ms: float | Callable[[str], float] = 0.0,
        root: Directory | None = None,
        memory: SimMemory | None = None,
    ) -> None:
        self.memory = memory or SimMemory()
        self.scheduler = scheduler
        self.flush_delay_ms = flush_delay_ms
        self._root = root if root is not None else Directory()
        self._alive = True
        self._stop_at: int | None = None
        self._failures: list[list[Any]] = []
        self.free_bytes = TOTAL_BYTES
        """What `space` reports. Only tests change it."""
        self.changes = 0
        """The number of changes, flush starts and flush completions so far. `stop_after` can cut the power at each."""
        self.flushes: Counter[str] = Counter()
        """Completed flushes by path, including directories."""
        self.writes: Counter[str] = Counter()
        self.reads: Counter[str] = Counter()
        self.hints: list[tuple[str, int, int]] = []
        """(path, position, size) of each `will_read` call."""
        self.write_delay_ms: Callable[[str], float] = lambda _: 0
        """By path: how long a write takes. If not 0, `append` writes in the background."""
        self.load_delay_ms = 0.0
        self.evicted: dict[Inode, set[int]] = {}
        """The files that `evict` has removed from the page cache, with the pages that were loaded since."""
        self.keeps_loads = True
        """If False, the page cache is so short of memory that it drops loaded pages at once."""
        self.waits: list[tuple[str, str]] = []
        """("read" or "write", path) for each time that the event loop would have waited for the device."""
        self.flushes_in_flight = 0
        self.most_flushes_in_flight = 0
        self.open_files: set[SimFile] = set()
        self._hung: tuple[Collection[str], str] = (), ""
        self._on_blocked: Callable[[], None] = lambda: None
        self._stuck: list[Callable[[], None]] = []
        """The completions of the background operations that hang, oldest first."""

    # Fault injection.

    @property
    def is_alive(self) -> bool:
        return self._alive

    def evict(self, directory: str) -> None:
        """Remove the files of a directory from the page cache."""
        self.evicted |= {self._inode(f"{directory}/{name}"): set() for name in self.list(directory)}

    def stop_after(self, changes: int) -> None:
        """Cut the power at the `changes`-th change from now. That change is not applied and raises `PowerCut`."""
        self._stop_at = self.changes + changes

    def fail(
        self, kind: str, path_part: str = "", *, error: int = errno.EIO, times: int = 1, after: int = 0
    ) -> None:
        """Make operations fail with an OSError.

        Args:
            kind: "write", "allocate", "truncate", "flush", "flush_dir", "create", "rename", "link", "remove" or
                "read".
            path_part: Only paths that contain this string are affected.
            error: The errno to raise.
            times: How many matching operations fail.
            after: How many matching operations succeed first.
        """
        self._failures.append([kind, path_part, error, times, after])

    def stop_failing(self) -> None:
        """Cancel all failures that `fail` has scheduled."""
        self._failures.clear()

    def hang(
        self, kinds: Collection[str], path_part: str = "", on_blocked: Callable[[], None] = lambda: None
    ) -> None:
        """Keep background operations from completing until `end_hang`.

        Args:
            kinds: "write" for appends, "flush" or both.
            on_blocked: Called when the event loop itself would hang. That operation does complete.
        """
        self._hung, self._on_blocked = (kinds, path_part), on_blocked

    def end_hang(self) -> None:
        self._hung = (), ""
        while self._stuck:
            self.scheduler.call_soon(self._stuck.pop(0))

    def crash(
        self, seed: int, *, keep: str | Callable[[str], str] = "random", scheduler: Any = None
    ) -> SimDisk:
        """Cut the power, and return the disk as the next boot finds it.

        Args:
            seed: Seeds the choice of the surviving changes.
            keep: Which unflushed changes survive: "none", "all", "prefix" (in write order, with the last write
                torn), "sectors" (any mixture) or "random" (one of these per file). May be a function of the path.
            scheduler: The scheduler of the returned disk.
        """
        self._alive = False
        rng = random.Random(seed)
        return SimDisk(
            scheduler,
            flush_delay_ms=self.flush_delay_ms,
            root=self._folder_after_crash(self._root, "", rng, keep, {}),
        )

    def remount(
        self, seed: int, *, keep: str | Callable[[str], str] = "random", scheduler: Any = None
    ) -> SimDisk:
        """Like `crash`, but only the file system loses its page cache. The kernel and its shared memory stay."""
        disk = self.crash(seed, keep=keep, scheduler=scheduler)
        disk.memory = self.memory
        return disk

    def backup(self) -> SimDisk:
        """Return an independent copy with everything written so far, like a snapshot of a running volume."""
        root = self._folder_after_crash(self._root, "", random.Random(0), "all", {})
        return SimDisk(None, flush_delay_ms=self.flush_delay_ms, root=root)

    def kill(self, scheduler: Any = None) -> SimDisk:
        """Kill the process, and return the disk for the next one. Unflushed writes stay in the page cache."""
        self._alive = False
        self._forget_flushing(self._root)
        return SimDisk(scheduler, flush_delay_ms=self.flush_delay_ms, root=self._root, memory=self.memory)

    def overwrite(self, path: str, position: int, data: bytes) -> None:
        """Corrupt a file, both in the page cache and on the device."""
        inode = self._inode(path)
        for content in (inode.cached, inode.durable):
            content.apply(position, data)

    def content(self, path: str) -> bytes:
        return bytes(self._inode(path).cached)

    def durable_content(self, path: str) -> bytes:
        return bytes(self._inode(path).durable)

    def replace(self, path: str, data: bytes) -> None:
        """Durably create or replace a file with this content."""
        parent, name = self._parent(path)
        inode = Inode(Content(data))
        for entries in (parent.cached, parent.durable):
            entries[name] = inode

    def unflushed(self) -> list[str]:
        """Return the paths that have unflushed changes. Preallocation does not count, because it changes no
        content.
        """
        found: list[str] = []
        self._walk(self._root, "", found)
        return found

    # The `Disk` interface.

    def open(self, path: str, *, create: bool = False) -> SimFile:
        self.check_alive()
        if create:
            parent, name = self._parent(path)
            if name in parent.cached:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            self.meet("create", path)
            parent.change({name: Inode()})
        return self._opened(path, writable=True)

    def open_readonly(self, path: str) -> SimFile:
        self.check_alive()
        return self._opened(path, writable=False)

    def _opened(self, path: str, *, writable: bool) -> SimFile:
        file = SimFile(self, path, self._inode(path), writable=writable)
        self.open_files.add(file)
        return file

    def space(self) -> tuple[int, int]:
        return TOTAL_BYTES, self.free_bytes

    def exists(self, path: str) -> bool:
        self.check_alive()
        try:
            self._node(path)
        except FileNotFoundError:
            return False
        return True

    def list(self, path: str) -> list[str]:
        self.check_alive()
        try:
            node = self._node(path)
        except FileNotFoundError:
            return []
        if not isinstance(node, Directory):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return sorted(node.cached)

    def make_dir(self, path: str) -> None:
        self.check_alive()
        folder = self._root
        for name in split(path):
            child = folder.cached.get(name)
            if child is None:
                self.meet("create", path)
                child = Directory()
                folder.change({name: child})
            if not isinstance(child, Directory):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            folder = child

    def remove(self, path: str) -> None:
        self.check_alive()
        parent, name = self._parent(path)
        self._inode(path)
        self.meet("remove", path)
        parent.change({name: None})

    def remove_dir(self, path: str) -> None:
        self.check_alive()
        node = self._node(path)
        parent, name = self._parent(path)
        if not isinstance(node, Directory):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        if node.cached:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self.meet("remove", path)
        parent.change({name: None})

    def rename(self, old: str, new: str) -> None:
        self.check_alive()
        node = self._node(old)
        old_parent, old_name = self._parent(old)
        new_parent, new_name = self._parent(new)
        self.meet("rename", old)
        if old_parent is new_parent:
            old_parent.change({old_name: None, new_name: node})
        else:
            old_parent.change({old_name: None})
            new_parent.change({new_name: node})

    def link(self, existing: str, new: str) -> None:
        self.check_alive()
        inode = self._inode(existing)
        parent, name = self._parent(new)
        if name in parent.cached:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), new)
        self.meet("link", new)
        parent.change({name: inode})

    def flush_dir(self, path: str) -> None:
        self.check_alive()
        folder = self._folder(path)
        self.meet("flush_dir", path)
        folder.settle(len(folder.pending))
        self.flushes[path] += 1

    def start_flush(self, file: SimFile, done: FlushDone) -> None:
        self.check_alive()
        if file.is_behind:
            file.when_written(lambda error: self._start_flush(file, done) if error is None else done(error))
        else:
            self._start_flush(file, done)

    def _start_flush(self, file: SimFile, done: FlushDone) -> None:
        inode = file.inode
        assert inode.flushing not in self.open_files, f"two flushes of {file.path} at once"
        inode.flushing = file
        last = inode.pending[-1] if inode.pending else None

        def finish() -> None:
            if inode.flushing is file:
                inode.flushing = None
            # A blocking flush may have settled these changes meanwhile. Later ones are not covered.
            covered = next((count for count, one in enumerate(inode.pending, 1) if one is last), 0)
            self._settle(file.path, inode, covered)

        self._start("flush", file.path, finish, done)

    def start_flush_dir(self, path: str, done: FlushDone) -> None:
        self.check_alive()
        folder = self._folder(path)
        covered = len(folder.pending)

        def finish() -> None:
            self.meet("flush_dir", path)
            folder.settle(covered)
            self.flushes[path] += 1

        self._start("flush_dir", path, finish, done)

    def start_remove(self, path: str, done: FlushDone) -> None:
        self._start("remove", path, lambda: self.remove(path), done)

    def oldest_operations(self) -> Sequence[object]:
        return self._stuck[:1]

    def _start(self, kind: str, path: str, finish: Callable[[], None], done: FlushDone) -> None:
        assert self.scheduler is not None, "a SimDisk without a scheduler cannot flush in the background"
        self._count()
        self.flushes_in_flight += 1
        self.most_flushes_in_flight = max(self.most_flushes_in_flight, self.flushes_in_flight)

        def complete() -> None:
            self.flushes_in_flight -= 1
            if not self._alive:
                return
            try:
                finish()
            except OSError as error:
                done(error)
            else:
                done(None)

        delay = self.flush_delay_ms(path) if callable(self.flush_delay_ms) else self.flush_delay_ms
        if delay:
            self.scheduler.call_later(delay, self.complete, kind, path, complete)
        else:
            self.scheduler.call_soon(self.complete, kind, path, complete)

    # Internals, shared with `SimFile`.

    def is_hung(self, kind: str, path: str) -> bool:
        kinds, path_part = self._hung
        return kind.removesuffix("_dir") in kinds and path_part in path

    def complete(self, kind: str, path: str, completion: Callable[[], None]) -> None:
        if self.is_hung(kind, path):
            self._stuck.append(partial(completion))
        else:
            completion()

    def block(self, kind: str, path: str) -> None:
        if self.is_hung(kind, path):
            self._on_blocked()

    def check_alive(self) -> None:
        if not self._alive:
            raise PowerCut

    def meet(self, kind: str, path: str) -> None:
        """Count an operation, and raise the power cut or error that is scheduled for it, if any."""
        if kind != "read":
            self._count()
        for failure in self._failures:
            if failure[0] == kind and failure[1] in path:
                if failure[4]:
                    failure[4] -= 1
                    continue
                failure[3] -= 1
                if not failure[3]:
                    self._failures.remove(failure)
                raise OSError(failure[2], os.strerror(failure[2]), path)

    def _count(self) -> None:
        self.changes += 1
        if self._stop_at is not None and self.changes >= self._stop_at:
            self._alive = False
            raise PowerCut

    def flush_now(self, path: str, inode: Inode) -> None:
        self.block("flush", path)
        self._settle(path, inode, len(inode.pending))

    def _settle(self, path: str, inode: Inode, covered: int) -> None:
        try:
            self.meet("flush", path)
        except OSError:
            inode.lose(covered)
            raise
        inode.settle(covered)
        self.flushes[path] += 1

    def _node(self, path: str) -> Inode | Directory:
        node: Inode | Directory = self._root
        for name in split(path):
            if not isinstance(node, Directory) or name not in node.cached:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            node = node.cached[name]
        return node

    def _inode(self, path: str) -> Inode:
        node = self._node(path)
        if not isinstance(node, Inode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        return node

    def _folder(self, path: str) -> Directory:
        node = self._node(path)
        if not isinstance(node, Directory):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return node

    def _parent(self, path: str) -> tuple[Directory, str]:
        *parents, name = split(path)
        return self._folder("/".join(parents)), name

    def _folder_after_crash(
        self,
        folder: Directory,
        path: str,
        rng: random.Random,
        keep: str | Callable[[str], str],
        seen: dict[int, Inode],
    ) -> Directory:
        entries = dict(folder.durable)
        mode = keep(path) if callable(keep) else keep
        if mode == "random":
            mode = rng.choice(("none", "all", "prefix", "subset"))
        total = len(folder.pending)
        cut = rng.randrange(total + 1)
        for index, names in enumerate(folder.pending):
            kept = {
                "none": False,
                "all": True,
                "prefix": index < cut,
                "subset": rng.random() < 0.5,
                "sectors": rng.random() < 0.5,
            }[mode]
            if kept:
                rename_names(entries, names)
        result = Directory()
        for name, node in sorted(entries.items(), key=lambda item: item[0]):
            child = f"{path}/{name}" if path else name
            if isinstance(node, Directory):
                result.cached[name] = self._folder_after_crash(node, child, rng, keep, seen)
            else:
                if id(node) not in seen:
                    seen[id(node)] = Inode(node.after_crash(rng, keep(child) if callable(keep) else keep))
                result.cached[name] = seen[id(node)]
        result.durable = dict(result.cached)
        return result

    def _forget_flushing(self, folder: Directory) -> None:
        for node in folder.cached.values():
            if isinstance(node, Directory):
                self._forget_flushing(node)
            else:
                node.flushing = None

    def _walk(self, folder: Directory, path: str, found: list[str]) -> None:
        if folder.pending:
            found.append(path)
        for name, node in sorted(folder.cached.items()):
            child = f"{path}/{name}" if path else name
            if isinstance(node, Directory):
                self._walk(node, child, found)
            elif any(data is not None or at < len(node.durable) for at, data in node.pending):
                found.append(child)


@lru_cache(maxsize=4_096)
def split(path: str) -> tuple[str, ...]:
    return tuple(name for name in path.split("/") if name)
