"""Fetches Maven dependencies and compiles this repository's Java sources, caching both in .cache."""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from bench.systems.server_process import CHECKOUT

CACHE = CHECKOUT / ".cache"


def jars(pom: Path, target: Path) -> Path:
    """Fetch a POM's dependencies once and return their directory, named `target` plus a hash of the POM."""
    target = target.with_name(f"{target.name}-{hashlib.sha256(pom.read_bytes()).hexdigest()[:12]}")
    if not target.exists():
        made = target.with_suffix(f".{os.getpid()}")
        subprocess.run(
            ["mvn", "-q", "-B", "-f", str(pom), "dependency:copy-dependencies", f"-DoutputDirectory={made}"],
            check=True,
            cwd=pom.parent,
        )
        _keep(made, target)
    return target


def _keep(made: Path, target: Path) -> None:
    """Move a directory into place, unless a concurrent run has already done so."""
    try:
        made.replace(target)
    except OSError:
        if not target.is_dir():
            raise
        shutil.rmtree(made)


def class_path(sources: Path, *libraries: Path) -> str:
    """Compile the Java files in `sources` against the jars in `libraries`, and return a class path with both."""
    names = sorted(jar.name for folder in libraries for jar in folder.glob("*.jar"))
    content = hashlib.sha256(repr(names).encode())
    dependencies = ":".join(f"{folder}/*" for folder in libraries)
    files = sorted(sources.glob("*.java"))
    for file in files:
        content.update(file.read_bytes())
    target = CACHE / "classes" / f"{sources.name}-{content.hexdigest()[:16]}"
    if not target.exists():
        made = target.with_name(f"{target.name}.{os.getpid()}")
        shutil.rmtree(made, ignore_errors=True)
        command = [
            "javac",
            "-Xlint:all,-processing",
            "-Werror",
            "-cp",
            dependencies,
            "-d",
            str(made),
            *map(str, files),
        ]
        subprocess.run(command, check=True)
        _keep(made, target)
    return f"{target}:{dependencies}"
