"""Builds and controls the LD_PRELOAD shims in tests/support/shims and bench/shim.

- `powerloss` records what a power cut would leave of a data directory (`PowerCut`).
- `slowflush` delays and counts flushes (`slow_flushes`, `flush_counts`).
- `faults` makes flushes and writes fail (`Faults`).
- `clock` shifts the wall clock of a running process (`SetClock`).

Shims can be combined: `preload(powerloss, faults)` makes the first one the outermost.
"""

import contextlib
import os
import random
import shutil
import struct
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.systems import shims
from bench.systems.shims import compiler, preload, slow_flushes
from tests.support.toolchains import missing_toolchain

__all__ = ("Faults", "PowerCut", "build", "compiler", "flush_counts", "preload", "require", "slow_flushes")

SOURCES = Path(__file__).resolve().parent / "shims"


def build(name: str) -> Path:
    """Build a shim and return the path of its shared library."""
    return shims.build(name, SOURCES if (SOURCES / f"{name}.c").exists() else shims.SOURCES)


def require(name: str) -> Path:
    """Like `build`, but without a C compiler the test is skipped or fails; see `missing_toolchain`."""
    if compiler() is None:
        missing_toolchain("C compiler", f"it builds the shim {name}")
    return build(name)


# ---- slowflush ---------------------------------------------------------------------------------------------


def flush_counts(log: Path) -> Counter[str]:
    """Return the number of flushes by path from a log that `slowflush` wrote."""
    return Counter(log.read_text(errors="surrogateescape").splitlines()) if log.exists() else Counter()


# ---- faults ------------------------------------------------------------------------------------------------


class Faults:
    """Switches disk faults on and off in a running process that has the `faults` shim.

    The operations are flush, write, short (only the first half of a write is accepted) and allocate. A rule applies
    to files whose path contains its `part`, and fails `count` calls, or all calls if `count` is -1.
    """

    def __init__(self, control: Path) -> None:
        self.control = control

    @property
    def env(self) -> dict[str, str]:
        """The shim's environment variables, without LD_PRELOAD."""
        return {"FAULTS_CONTROL": str(self.control)}

    def set(self, *rules: tuple[str, int, int, str]) -> None:
        """Replace all rules. Each rule is (operation, errno, count, part of the path)."""
        made = self.control.with_suffix(".new")
        made.write_text("".join(f"{op} {errno} {count} {part}\n" for op, errno, count, part in rules))
        made.replace(self.control)

    def clear(self) -> None:
        self.control.unlink(missing_ok=True)


# ---- clock -------------------------------------------------------------------------------------------------


class SetClock:
    """Controls the wall clock of a process that has the `clock` shim."""

    def __init__(self, control: Path) -> None:
        self.control = control

    @property
    def env(self) -> dict[str, str]:
        """The shim's environment variables, without LD_PRELOAD."""
        return {"CLOCK_CONTROL": str(self.control)}

    def ahead(self, offset_ms: int) -> None:
        """Set the process's clock `offset_ms` ahead of the system clock. A negative offset sets it back."""
        made = self.control.with_suffix(".new")
        made.write_text(str(offset_ms))
        made.replace(self.control)


# ---- powerloss ---------------------------------------------------------------------------------------------

_RECORD = struct.Struct("=QQQQII")
_WRITTEN, _TRUNCATED, _EXTENDED, _FLUSHED = 1, 2, 3, 4
_PAGE_BYTES = 4096
_SECTOR_BYTES = 512


@dataclass(frozen=True, slots=True)
class _Change:
    """An unflushed write, truncation or extension. For the last two, `offset` is the new file size."""

    kind: int
    pid: int
    sequence: int
    offset: int
    length: int


class PowerCut:
    """Simulates a power cut on the data directory of a process that has the `powerloss` shim.

    The shim keeps the durable state in a shadow directory.

        power = PowerCut(data)
        power.switch_on()                    # everything on the disk now counts as durable
        ... start the process with power.env, use it, SIGKILL it ...
        power.cut(random.Random(seed))       # the data directory now holds what survived

    Between `switch_on` and `cut`, the process may be killed and restarted any number of times with the same boot
    id. Each `switch_on` starts a new boot.
    """

    def __init__(self, data: Path) -> None:
        self.data = data.resolve()
        self.shadow = self.data.parent / f"{self.data.name}.shadow"
        self.boot_id = ""
        self._directories: list[int] = []

    @property
    def env(self) -> dict[str, str]:
        """The shim's environment variables, without LD_PRELOAD."""
        return {
            "POWERLOSS_ROOT": str(self.data),
            "POWERLOSS_SHADOW": str(self.shadow),
            "POWERLOSS_BOOT_ID": self.boot_id,
        }

    def switch_on(self) -> None:
        """Create a new shadow in which the whole data directory is durable. No process may be running."""
        self.switch_off()
        self.boot_id = str(uuid.uuid4())
        self.data.mkdir(parents=True, exist_ok=True)
        for part in ("hold", "inodes", "dirs"):
            (self.shadow / part).mkdir(parents=True)
        for path, _, files in os.walk(self.data):
            # Keep the directory open, so that its inode number is not reused if it is removed.
            self._directories.append(os.open(path, os.O_PATH | os.O_DIRECTORY))
            for name in files:
                held = self.shadow / "hold" / str(os.stat(f"{path}/{name}").st_ino)
                with contextlib.suppress(FileExistsError):
                    os.link(f"{path}/{name}", held)
            listing = b"".join(
                b"%c%d %s\0" % (b"d" if kind else b"f", inode, os.fsencode(name))
                for name, (kind, inode) in _listing(Path(path)).items()
            )
            (self.shadow / "dirs" / str(os.stat(path).st_ino)).write_bytes(listing)

    def switch_off(self) -> None:
        """Remove the shadow."""
        for fd in self._directories:
            os.close(fd)
        self._directories.clear()
        shutil.rmtree(self.shadow, ignore_errors=True)

    def cut(self, rng: random.Random | None = None) -> None:
        """Replace the data directory with what survives a power cut. No process may be running.

        Without `rng`, all unflushed changes are lost. With `rng`, each of them may survive: a write completely,
        with a torn end, or in some of its pages. The name changes of one rename survive or are lost together.
        """
        result = self.data.parent / f"{self.data.name}.after"
        shutil.rmtree(result, ignore_errors=True)
        pending = self._pending() if rng else {}
        done: dict[int, Path] = {}
        self._lay_out(self.data.stat().st_ino, self.data, result, pending, rng, done)
        shutil.rmtree(self.data)
        self.switch_off()
        result.rename(self.data)

    def unflushed_bytes(self) -> int:
        """Return the number of unflushed bytes. A byte that was overwritten counts once per write."""
        pending = self._pending()
        return sum(c.length for changes in pending.values() for c in changes if c.kind == _WRITTEN)

    def _lay_out(
        self,
        inode: int,
        real: Path | None,
        target: Path,
        pending: dict[int, list[_Change]],
        rng: random.Random | None,
        done: dict[int, Path],
    ) -> None:
        """Create the directory `target` with the durable content of the directory `inode`."""
        target.mkdir()
        names = self._durable_names(inode)
        now = _listing(real) if real is not None and real.is_dir() and real.stat().st_ino == inode else {}
        if rng and now:
            names = _some_name_changes(names, now, rng)
        for name, (is_directory, child) in sorted(names.items()):
            if is_directory:
                below = real / name if real is not None and now.get(name) == (True, child) else None
                self._lay_out(child, below, target / name, pending, rng, done)
            elif child in done:
                os.link(done[child], target / name)
            else:
                self._lay_out_file(child, target / name, pending.get(child, []), rng)
                done[child] = target / name

    def _lay_out_file(
        self, inode: int, target: Path, changes: list[_Change], rng: random.Random | None
    ) -> None:
        durable = self.shadow / "inodes" / str(inode)
        held = self.shadow / "hold" / str(inode)
        if not durable.exists():
            if held.exists():
                os.link(held, target)  # existed at switch_on and never changed
            else:
                target.touch()  # created by a call that the shim does not intercept
            return
        os.link(durable, target)
        if rng is None or not changes or rng.random() < 0.3:
            return
        chance = rng.choice([0.1, 0.5, 0.9, 1.0])
        with open(held, "rb") as source, open(target, "r+b") as sink:
            for change in changes:
                if rng.random() >= chance:
                    continue
                if change.kind == _WRITTEN:
                    for start, size in _some_of(change, rng):
                        source.seek(start)
                        sink.seek(start)
                        sink.write(source.read(size))
                elif change.kind == _TRUNCATED or change.offset > os.fstat(sink.fileno()).st_size:
                    sink.truncate(change.offset)

    def _durable_names(self, inode: int) -> dict[str, tuple[bool, int]]:
        path = self.shadow / "dirs" / str(inode)
        names = {}
        for entry in path.read_bytes().split(b"\0")[:-1] if path.exists() else []:
            head, name = entry.split(b" ", 1)
            names[os.fsdecode(name)] = (head[:1] == b"d", int(head[1:]))
        return names

    def _pending(self) -> dict[int, list[_Change]]:
        pending: dict[int, list[_Change]] = {}
        log = self.shadow / "log"
        data = log.read_bytes() if log.exists() else b""
        for position in range(0, len(data) - _RECORD.size + 1, _RECORD.size):
            inode, sequence, offset, length, kind, pid = _RECORD.unpack_from(data, position)
            changes = pending.setdefault(inode, [])
            if kind == _FLUSHED:
                # A flush also covers all unflushed changes of earlier processes.
                pending[inode] = [c for c in changes if c.pid == pid and c.sequence > sequence]
            else:
                changes.append(_Change(kind, pid, sequence, offset, length))
        return pending


def _listing(directory: Path) -> dict[str, tuple[bool, int]]:
    with os.scandir(directory) as entries:
        return {e.name: (e.is_dir(follow_symlinks=False), e.inode()) for e in entries}


def _some_of(change: _Change, rng: random.Random) -> Iterator[tuple[int, int]]:
    """Choose the (start, size) ranges of an unflushed write that reach the disk."""
    start, end = change.offset, change.offset + change.length
    how = rng.random()
    if how < 0.4:
        yield start, change.length
    elif how < 0.6:
        yield start, rng.randrange(change.length + 1)
    elif how < 0.8:
        torn = start + rng.randrange(change.length + 1)
        torn -= torn % _SECTOR_BYTES
        if torn > start:
            yield start, torn - start
    else:
        while start < end:
            stop = min(end, start - start % _PAGE_BYTES + _PAGE_BYTES)
            if rng.random() < 0.5:
                yield start, stop - start
            start = stop


def _some_name_changes(
    durable: dict[str, tuple[bool, int]], now: dict[str, tuple[bool, int]], rng: random.Random
) -> dict[str, tuple[bool, int]]:
    """Apply a random subset of a directory's unflushed name changes, keeping each rename atomic."""
    changed = [name for name in durable.keys() | now.keys() if durable.get(name) != now.get(name)]
    groups: list[tuple[set[str], set[int]]] = []
    for name in sorted(changed):
        names = {name}
        inodes = {entry[name][1] for entry in (durable, now) if name in entry}
        apart = []
        for group in groups:
            if group[1] & inodes:
                names |= group[0]
                inodes |= group[1]
            else:
                apart.append(group)
        groups = [*apart, (names, inodes)]
    result = dict(durable)
    for names, _ in groups:
        if rng.random() < 0.5:
            for name in names:
                result.pop(name, None)
                if name in now:
                    result[name] = now[name]
    return result
