"""Fetches Maven dependencies and compiles this repository's Java sources, caching both in .cache."""

import hashlib
import subprocess
from pathlib import Path

from bench.systems.cache import make_once
from bench.systems.server_process import CHECKOUT

CACHE = CHECKOUT / ".cache"


def jars(pom: Path, target: Path) -> Path:
    """Fetch a POM's dependencies once and return their directory, named `target` plus a hash of the POM."""
    target = target.with_name(f"{target.name}-{hashlib.sha256(pom.read_bytes()).hexdigest()[:12]}")
    command = ["mvn", "-q", "-B", "-f", str(pom), "dependency:copy-dependencies"]
    return make_once(
        target,
        lambda made: subprocess.run([*command, f"-DoutputDirectory={made}"], check=True, cwd=pom.parent),
    )


def class_path(sources: Path, *libraries: Path) -> str:
    """Compile the Java files in `sources` against the jars in `libraries`, and return a class path with both."""
    names = sorted(jar.name for folder in libraries for jar in folder.glob("*.jar"))
    content = hashlib.sha256(repr(names).encode())
    dependencies = ":".join(f"{folder}/*" for folder in libraries)
    files = sorted(sources.glob("*.java"))
    for file in files:
        content.update(file.read_bytes())
    target = CACHE / "classes" / f"{sources.name}-{content.hexdigest()[:16]}"
    command = ["javac", "-Xlint:all,-processing", "-Werror", "-cp", dependencies]
    make_once(target, lambda made: subprocess.run([*command, "-d", made, *files], check=True))
    return f"{target}:{dependencies}"
