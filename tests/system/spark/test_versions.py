"""Repeats tests on the other supported versions of PySpark, each installed into a directory of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.systems.java import CACHE
from tests.support.broker_process import CHECKOUT

HERE = Path(__file__).parent

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3_600)]


def run_tests(version: str, table_format: str, folder: Path, *arguments: str) -> None:
    """Run pytest with this version of PySpark, which is installed on first use."""
    target = CACHE / f"pyspark-{version}"
    if not target.exists():
        partial = target.with_name(f"{target.name}-{os.getpid()}")
        install = ["install", "--quiet", "--no-deps", "--target", str(partial), f"pyspark=={version}"]
        subprocess.run([sys.executable, "-m", "pip", *install], check=True)
        partial.replace(target)
    variables = {"PYTHONPATH": f"{target}{os.pathsep}{CHECKOUT}", "SEALOG_TABLE_FORMAT": table_format}
    run = subprocess.run(
        [sys.executable, "-m", "pytest", f"--basetemp={folder}", *arguments],
        cwd=CHECKOUT,
        env=os.environ | variables,
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0, run.stdout + run.stderr


def test_iceberg_tables_on_pyspark_4_1(tmp_path: Path) -> None:
    run_tests("4.1.4", "iceberg", tmp_path / "tests", "--soak", str(HERE / "tables"))
    assert list(tmp_path.rglob("v*.metadata.json")), "the tests wrote no Iceberg table"


@pytest.mark.parametrize("version", ["4.1.4", "4.3.0"])
def test_delta_tables(version: str, tmp_path: Path) -> None:
    run_tests(version, "delta", tmp_path / "tests", str(HERE / "tables"))
    assert list(tmp_path.rglob("_delta_log")), "the tests wrote no Delta table"


def test_the_source_and_the_sink_on_pyspark_4_1(tmp_path: Path) -> None:
    paths = [str(HERE / name) for name in ("test_source.py", "test_sink.py")]
    paths.append(f"{HERE}/test_whole_transactions.py::test_sparks_checkpoint_remembers_a_skipped_transaction")
    # These two need maxOffsetsPerTrigger, which the source refuses on this version.
    selection = "not obeys_the_rate_limit and not lost_commit_response"
    run_tests("4.1.4", "delta", tmp_path / "tests", "--soak", "-k", selection, *paths)


def test_the_source_and_the_sink_on_pyspark_4_3(tmp_path: Path) -> None:
    paths = [str(HERE / name) for name in ("test_source.py", "test_sink.py")]
    run_tests("4.3.0", "delta", tmp_path / "tests", *paths)
