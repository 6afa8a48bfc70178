"""Directories in .cache that are downloaded or built on first use."""

import fcntl
import shutil
from collections.abc import Callable
from pathlib import Path


def make_once(target: Path, make: Callable[[Path], object]) -> Path:
    """Return `target`. If it is missing, `make` fills an empty directory that is then renamed to it.

    Test processes run in parallel. One of them does the work, and the others wait for it.
    """
    if not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        with open(f"{target}.lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not target.exists():
                partial = Path(f"{target}.partial")
                shutil.rmtree(partial, ignore_errors=True)
                partial.mkdir()
                make(partial)
                partial.replace(target)
    return target
