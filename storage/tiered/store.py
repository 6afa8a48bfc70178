"""The object store interface, and its implementation on a local directory.

All methods block. A broker calls them only from worker threads and from its upload process.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from typing_extensions import Buffer


class StoreError(Exception):
    """A request to the object store failed. A failed write or delete may still have taken effect."""


class ObjectNotFound(StoreError):
    """The object does not exist."""


class CorruptObject(StoreError):
    """An object does not match its checksum, or has a format version that this program does not read."""


class ObjectStore(Protocol):
    """A flat namespace of immutable objects. Keys use "/". Every method may raise `StoreError`."""

    def put(self, key: str, chunks: Iterable[Buffer]) -> None:
        """Store the concatenated chunks durably. Readers see the whole object or none of it."""
        ...

    def get(self, key: str, position: int = 0, size_bytes: int | None = None) -> bytes | memoryview:
        """Return the object, or `size_bytes` of it from `position`. Raises `ObjectNotFound`."""
        ...

    def keys(self, prefix: str) -> Iterator[str]:
        """Yield the keys below `prefix`, which ends with "/", in any order."""
        ...

    def directories(self, prefix: str) -> Sequence[str]:
        """Return the distinct key components that directly follow `prefix` and are followed by "/"."""
        ...

    def delete(self, keys: Sequence[str]) -> None:
        """Delete the objects. Missing ones are ignored."""
        ...


@contextlib.contextmanager
def _store_errors(action: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        kind = ObjectNotFound if action == "read" and isinstance(error, FileNotFoundError) else StoreError
        raise kind(f"cannot {action} {path}: {error.strerror or error}") from error


class DirectoryStore:
    """An `ObjectStore` in a directory, which is created by the first write.

    obstore's local store does not flush. This one does, because brokers delete their own copies after an upload.
    An interrupted write leaves `<key>.<random>.tmp`, which is listed like any other object and so gets swept.
    """

    def __init__(self, root: str | os.PathLike[str]) -> None:
        self._root = Path(root).absolute()

    def put(self, key: str, chunks: Iterable[Buffer]) -> None:
        path = self._path(key)
        temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")
        with _store_errors("write", path):
            _make_directory(path.parent)
            try:
                with temporary.open("xb") as file:
                    for chunk in chunks:
                        file.write(chunk)
                        # Flushing as we go keeps one huge write-back from stalling the log's flushes.
                        file.flush()
                        os.fdatasync(file.fileno())
                temporary.replace(path)
            finally:
                temporary.unlink(missing_ok=True)
            _flush_directory(path.parent)

    def get(self, key: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        path = self._path(key)
        with _store_errors("read", path), path.open("rb") as file:
            file.seek(position)
            return file.read(size_bytes)

    def keys(self, prefix: str) -> Iterator[str]:
        for entry in self._entries(prefix):
            # A purge deletes whatever is listed, so a link must not lead it out of the store.
            if entry.is_dir(follow_symlinks=False):
                yield from self.keys(f"{prefix}{entry.name}/")
            else:
                yield prefix + entry.name

    def directories(self, prefix: str) -> Sequence[str]:
        return [entry.name for entry in self._entries(prefix) if entry.is_dir()]

    def delete(self, keys: Sequence[str]) -> None:
        for key in keys:
            with _store_errors("delete", self._root / key):
                self._path(key).unlink(missing_ok=True)
        # An object store has no empty directories. A write that races with this fails and is repeated.
        for parent in sorted({parent for key in keys for parent in Path(key).parents[:-2]}, reverse=True):
            with contextlib.suppress(OSError):
                (self._root / parent).rmdir()

    def _path(self, key: str) -> Path:
        # Keys are built from names in requests and in manifests.
        if key.startswith("/") or ".." in key.split("/") or "\0" in key:
            raise StoreError(f"{key!r} is not a valid key")
        return self._root / key

    def _entries(self, prefix: str) -> list[os.DirEntry[str]]:
        with _store_errors("list", self._root / prefix):
            try:
                with os.scandir(self._path(prefix)) as entries:
                    return list(entries)
            except FileNotFoundError:
                return []


def _make_directory(path: Path) -> None:
    if not path.is_dir():
        _make_directory(path.parent)
        path.mkdir(exist_ok=True)
        _flush_directory(path.parent)


def _flush_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
