"""Compiles Java drivers with bench/systems/java.py. Tests that use it are skipped if javac is missing."""

from pathlib import Path

from bench.systems import java
from bench.systems.java import jars
from tests.support.toolchains import require_program

__all__ = ("QUICK_START", "class_path", "jars")

QUICK_START = (
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
    # The JVM runs a full collection whenever the loaded classes outgrow this size.
    "-XX:MetaspaceSize=512m",
)
"""Options for JVMs that live for seconds, and spend most of that time loading classes."""


def class_path(sources: Path, libraries: Path) -> str:
    """Compile `sources` against the jars in `libraries`, and return a class path that contains both."""
    require_program("javac", "the Java clients cannot be tested")
    return java.class_path(sources, libraries)
