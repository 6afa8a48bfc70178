"""Runs the other tests of this package with Apache Iceberg, on the newest PySpark for which it has a runtime."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.systems.java import CACHE
from tests.support.broker_process import CHECKOUT

PYSPARK_VERSION = "4.1.4"


def old_pyspark() -> Path:
    """Install PySpark once into a directory of its own, and return that."""
    target = CACHE / f"pyspark-{PYSPARK_VERSION}"
    if not target.exists():
        partial = target.with_name(f"{target.name}-{os.getpid()}")
        install = ["install", "--quiet", "--no-deps", "--target", str(partial), f"pyspark=={PYSPARK_VERSION}"]
        subprocess.run([sys.executable, "-m", "pip", *install], check=True)
        partial.replace(target)
    return target


@pytest.mark.soak
@pytest.mark.timeout(3_600)
def test_the_table_tests_pass_with_iceberg(tmp_path: Path) -> None:
    path = os.pathsep.join([str(old_pyspark()), str(CHECKOUT)])
    arguments = [
        "--soak",
        f"--basetemp={tmp_path / 'tests'}",
        f"--ignore={__file__}",
        str(Path(__file__).parent),
    ]
    run = subprocess.run(
        [sys.executable, "-m", "pytest", *arguments],
        cwd=CHECKOUT,
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert list(tmp_path.rglob("v*.metadata.json")), "the tests wrote no Iceberg table"
