"""Builds and configures LD_PRELOAD shims, such as `slowflush`, which delays every flush."""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from bench.systems.server_process import CHECKOUT

SOURCES = CHECKOUT / "bench" / "shim"
CACHE = CHECKOUT / ".cache" / "shims"


def compiler() -> str | None:
    """The path of a C compiler, or None."""
    return next((found for name in ("cc", "gcc", "clang") if (found := shutil.which(name))), None)


def build(name: str, folder: Path = SOURCES) -> Path:
    """Return the shared library of a shim, compiling it unless the cache has a build of the same sources."""
    source = folder / f"{name}.c"
    sources = source.read_bytes() + b"".join(part.read_bytes() for part in sorted(SOURCES.glob("*.h")))
    target = CACHE / f"{name}-{hashlib.sha256(sources).hexdigest()[:16]}.so"
    if not target.exists():
        cc = compiler()
        if cc is None:
            raise FileNotFoundError("no C compiler (cc, gcc, clang)")
        CACHE.mkdir(parents=True, exist_ok=True)
        made = target.with_suffix(f".{os.getpid()}")
        flags = ["-O2", "-fPIC", "-shared", "-Wall", "-Werror", f"-I{SOURCES}"]
        subprocess.run([cc, *flags, "-o", str(made), str(source), "-ldl", "-lpthread"], check=True)
        made.replace(target)
    return target


def preload(*libraries: Path) -> dict[str, str]:
    """Return the environment that preloads `libraries`. The first one intercepts calls first."""
    return {"LD_PRELOAD": ":".join(str(library) for library in libraries)}


def slow_flushes(delay_us: int, log: Path | None = None, *, jitter_us: int = 0) -> dict[str, str]:
    """Return the environment variables that configure `slowflush`, without LD_PRELOAD."""
    delays = {"SLOWFLUSH_US": str(delay_us), "SLOWFLUSH_JITTER_US": str(jitter_us)}
    return delays | ({"SLOWFLUSH_LOG": str(log)} if log else {})
