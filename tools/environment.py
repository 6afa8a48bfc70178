"""Prepares the virtual environment of `./run`: `python -I tools/environment.py DIRECTORY [EXTRA...]`.

Every package is installed in the version that constraints.txt names. A step runs only if its inputs have changed. This
file runs before anything is installed, so it imports only the standard library.
"""

from __future__ import annotations

import fcntl
import os
import re
import runpy
import subprocess
import sys
import threading
import time
import tomllib
import zlib
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
CONSTRAINTS = "constraints.txt"
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
REPORT_INTERVAL_S = 5
_ACTIVITY = re.compile(
    r"\s*(Collecting \S+|Downloading .*|Building wheel for \S+|Installing collected packages|building .*)"
)


def requirements(extras: Iterable[str]) -> set[str]:
    """Return what sealog depends on with these extras, which may include each other."""
    found = set(PYPROJECT["project"]["dependencies"])
    for extra in extras:
        for one in PYPROJECT["project"]["optional-dependencies"][extra]:
            included = re.fullmatch(r"sealog\[(.*)]", one)
            found |= requirements(included[1].split(",")) if included else {one}
    return found


def run_step(title: str, *command: str | Path) -> None:
    """Run a command, and say every few seconds what it is doing. If it fails, exit with its output."""
    began, output = time.monotonic(), []
    sys.stderr.write(f"run: {title}\n")
    # Unlike the options, the variables also reach the environments in which pip builds source distributions.
    variables = {"PIP_CONSTRAINT": CONSTRAINTS, "PIP_BUILD_CONSTRAINT": CONSTRAINTS}
    if "--no-build-isolation" in command:
        variables = {}  # pip refuses build constraints without such an environment.
    with subprocess.Popen(
        command,
        cwd=ROOT,
        env=os.environ | variables | {"PYTHONUNBUFFERED": "1", "PYTHONPATH": ""},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
    ) as process:
        reader = threading.Thread(target=output.extend, args=(process.stdout,))
        reader.start()
        reader.join(REPORT_INTERVAL_S)
        while reader.is_alive():
            activity = next(
                (found[1] for line in output[::-1] if (found := _ACTIVITY.match(line))), "working"
            )
            sys.stderr.write(f"run: {title}, {time.monotonic() - began:.0f} s: {activity}\n")
            reader.join(REPORT_INTERVAL_S)
    if process.returncode:
        sys.exit(f"{''.join(output)}run: {title} failed. If you changed a dependency, run ./run lock")


def prepare(directory: Path, extras: list[str]) -> None:
    """Create the environment if necessary, and install sealog in editable form with these extras."""

    def stamp(step: str, *inputs: object) -> Path:
        return directory / f"done-{step}-{zlib.crc32(repr(inputs).encode()):08x}"

    python = directory / "bin/python"
    install = [python, "-m", "pip", "install", "--disable-pip-version-check", "--progress-bar=off"]
    created = stamp("create", sys.version, (ROOT / CONSTRAINTS).read_bytes())
    if not created.exists():
        run_step(f"creating {directory} (first use only)", sys.executable, "-m", "venv", "--clear", directory)
        run_step(
            "installing the build tools", *install, "--no-compile", *PYPROJECT["build-system"]["requires"]
        )
        created.touch()

    native = runpy.run_path(str(ROOT / "wire/native.py"))
    builds = [native["build_path"](module) for module in native["MODULES"]]
    installed = stamp("sealog", builds, PYPROJECT, (ROOT / "setup.py").read_bytes())
    missing = sorted(one for one in requirements(extras) if not stamp("package", one).exists())
    with ThreadPoolExecutor() as threads:
        steps = []
        if missing:
            steps.append(
                threads.submit(run_step, "installing dependencies", *install, "--no-compile", *missing)
            )
        if not installed.exists():
            build = [python, "setup.py", "build_ext", "--inplace"]
            steps.append(threads.submit(run_step, f"compiling {len(builds)} modules", *build))
        for step in steps:
            step.result()
    for one in missing:
        stamp("package", one).touch()
    if not installed.exists():
        run_step("installing sealog", *install, "--no-deps", "--no-build-isolation", "--editable", ".")
        for outdated in directory.glob("done-sealog-*"):
            outdated.unlink()
        installed.touch()


if __name__ == "__main__":
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Commands in two terminals must not install at once.
        prepare(Path(sys.argv[1]).absolute(), sys.argv[2:])
