"""Builds the Go and JavaScript client drivers from their sources, and caches them in .cache."""

import hashlib
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from bench.systems.cache import make_once
from tests.support.broker_process import CHECKOUT
from tests.support.toolchains import require_program

CACHE = CHECKOUT / ".cache" / "drivers"


def made_once(name: str, sources: Sequence[Path], make: Callable[[Path], None]) -> Path:
    """Return the directory that `make` fills. It is rebuilt only when one of the sources changes."""
    content = hashlib.sha256()
    for file in sorted(sources):
        content.update(f"{file.name} {file.stat().st_size}\n".encode() + file.read_bytes())
    return make_once(CACHE / f"{name}-{content.hexdigest()[:16]}", make)


def go_programs(module: Path) -> Path:
    """Build a Go module and return the directory with its executables."""
    go = require_program("go", "the clients in Go cannot be tested")
    sources = [file for file in module.rglob("*") if file.suffix in (".go", ".mod", ".sum")]

    def build(target: Path) -> None:
        # The drivers need no debug information and no VCS stamp, and git may not be installed.
        command = [go, "build", "-buildvcs=false", "-ldflags=-w", "-o", f"{target}/", "./..."]
        subprocess.run(command, cwd=module, check=True)

    return made_once("go", sources, build)


def node_package(package: Path) -> Path:
    """Return a directory with the package's files and the dependencies from its lock file."""
    require_program("node", "the clients in JavaScript cannot be tested")
    npm = require_program("npm", "the clients in JavaScript cannot be tested")
    sources = [file for file in package.iterdir() if file.suffix in (".js", ".json")]

    def install(target: Path) -> None:
        for file in sources:
            shutil.copy(file, target)
        command = [npm, "ci", "--no-audit", "--no-fund", "--ignore-scripts", "--silent"]
        subprocess.run(command, cwd=target, check=True)

    return made_once("node", sources, install)
