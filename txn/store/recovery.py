"""Recovers a store's directory after a crash, or initializes a new one.

Everything that recovery keeps is durable afterwards. A crash during recovery is safe: the next attempt reaches the
same state. A corrupt directory is rejected before anything in it is modified.
"""

from __future__ import annotations

from dataclasses import dataclass

from storage.io.disk import File
from txn.store import frames
from txn.store.files import Directory
from txn.store.loading import READ_BYTES, Image, TornTail, load
from txn.store.log import LogFile


@dataclass(frozen=True, slots=True)
class RecoveryReport:
    """A summary of what recovery found and changed."""

    created: bool
    """Whether an empty store was created because none existed."""
    lsn: int
    """The lsn of the last batch kept."""
    records: int
    snapshot_lsn: int
    """The lsn of the last batch in the snapshot, or 0 without a snapshot."""
    batches: int
    """Batches replayed from the log."""
    torn: TornTail | None
    """The torn tail that was truncated, if any. It contained no durable batch."""
    removed: tuple[str, ...]
    """The removed files: unfinished, older than the snapshot, or after the torn tail."""


@dataclass(frozen=True, slots=True)
class Recovered:
    image: Image
    current: LogFile
    report: RecoveryReport


def recover(folder: Directory, durable_lsn: int = 0) -> Recovered:
    """Load and repair a store's directory and open its last log file. See `load` for `durable_lsn`.

    Raises `CorruptStore`, `UnknownFormat` or OSError.
    """
    image = load(folder, durable_lsn)
    created = image is None
    # A killed process may have left an unflushed rename. Flush it before relying on it or removing files.
    folder.make()
    folder.disk.flush_dir(folder.path)
    if image is None:
        image = Image(log_ends={1: frames.HEADER_BYTES})
    removed = _remove_leftovers(folder, image)
    if created:
        path = folder.log_path(1)
        file = folder.create(path, frames.LOG, 1)
        try:
            file.flush()
        finally:
            file.close()
        folder.finish(path)
    if created or removed:
        folder.disk.flush_dir(folder.path)
    current = _flush_logs(folder, image)
    report = RecoveryReport(
        created=created,
        lsn=image.lsn,
        records=len(image.records),
        snapshot_lsn=image.snapshot_lsn,
        batches=image.batches,
        torn=image.torn,
        removed=tuple(removed),
    )
    return Recovered(image, current, report)


def _remove_leftovers(folder: Directory, image: Image) -> list[str]:
    disk = folder.disk
    listing = folder.list()
    removed = []
    # Remove newest first and flush each removal, because a gap in the log files would look like data loss.
    for number in reversed(image.cut):
        removed.append(folder.log_path(number))
        disk.remove(removed[-1])
        disk.flush_dir(folder.path)
    left_over = list(listing.unfinished)
    left_over += [folder.snapshot_path(n) for n in listing.snapshots if n < image.snapshot_number]
    left_over += [folder.log_path(n) for n in listing.logs if n < image.snapshot_number]
    for path in left_over:
        disk.remove(path)
    return removed + left_over


def _flush_logs(folder: Directory, image: Image) -> LogFile:
    """Flush the replayed log files, because a killed process can leave unflushed bytes.

    Bytes that are not known to be durable are rewritten first. After a failed flush the kernel may mark unwritten
    pages as clean, and another flush would then succeed without writing them.
    """
    *before, last = image.log_ends
    for number in before:
        file = folder.disk.open(folder.log_path(number))
        try:
            _rewrite(file, _unknown_from(image, number), image.log_ends[number])
            file.flush()
        finally:
            file.close()
    end = image.log_ends[last]
    file = folder.disk.open(folder.log_path(last))
    try:
        if image.torn is not None:
            file.truncate(end)
        _rewrite(file, _unknown_from(image, last), end)
        file.flush()
        return LogFile(last, file, end, allocated=file.size(), last_lsn=image.lsn)
    except OSError:
        file.close()
        raise


def _unknown_from(image: Image, number: int) -> int:
    """Return the position from which a log file may contain unflushed bytes."""
    known_number, known_position = image.known_end
    if number == known_number:
        return known_position
    return frames.HEADER_BYTES if number > known_number else image.log_ends[number]


def _rewrite(file: File, start: int, end: int) -> None:
    """Rewrite a byte range unchanged, to mark its pages dirty."""
    for at in range(start, end, READ_BYTES):
        file.pwritev([file.pread(min(READ_BYTES, end - at), at)], at)
