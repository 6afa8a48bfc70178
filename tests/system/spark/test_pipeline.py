"""The example pipeline runs through its two kills, and its audit detects wrong results."""

import re
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path

import duckdb
import pandas as pd
import pytest
from click.testing import CliRunner

from examples.pipeline.__main__ import main
from examples.pipeline.audit import check_ledger, compare
from examples.pipeline.tables import END, expected_delays, flights, table
from examples.pipeline.transfers import balance
from tests.support.broker_process import CHECKOUT
from tests.support.toolchains import require_program
from tests.system.spark.harness.jars import delta_jars
from tests.system.spark.session import spark_environment


@cache
def correct_results(count: int = 1_000) -> tuple[pd.DataFrame, pd.DataFrame, pd.DataFrame, pd.DataFrame]:
    """Return the flights, and the correct cleaned flights, delays in the topic and delays in the table."""
    frame = flights(count)
    clean = frame.dropna(subset=["dep_delay", "arr_delay"])
    airports = table("airports")[["faa", "name"]].rename(columns={"faa": "dest", "name": "airport"})
    weather = table("weather")[["origin", "time_hour", "visib"]].drop_duplicates(["origin", "time_hour"])
    clean = clean.merge(airports, "left", "dest").merge(weather, "left", ["origin", "time_hour"])
    clean = pd.concat([clean, pd.DataFrame([END])], ignore_index=True)
    delays = expected_delays(frame)
    return frame, clean, delays, delays.copy()


def test_correct_results_pass_the_audit() -> None:
    assert all(check.passed for check in compare(*correct_results()))


def lose_a_flight(clean: pd.DataFrame, topic: pd.DataFrame, stored: pd.DataFrame) -> list[pd.DataFrame]:
    return [clean.iloc[1:], topic, stored]


def double_a_flight(clean: pd.DataFrame, topic: pd.DataFrame, stored: pd.DataFrame) -> list[pd.DataFrame]:
    return [pd.concat([clean, clean.head(1)]), topic, stored]


def lose_a_week(clean: pd.DataFrame, topic: pd.DataFrame, stored: pd.DataFrame) -> list[pd.DataFrame]:
    return [clean, topic.iloc[1:], stored]


def double_a_week(clean: pd.DataFrame, topic: pd.DataFrame, stored: pd.DataFrame) -> list[pd.DataFrame]:
    return [clean, topic, pd.concat([stored, stored.head(1)])]


def a_wrong_sum(clean: pd.DataFrame, topic: pd.DataFrame, stored: pd.DataFrame) -> list[pd.DataFrame]:
    return [clean, topic.assign(dep_delay=topic["dep_delay"] + 1), stored]


@pytest.mark.parametrize("fault", [lose_a_flight, double_a_flight, lose_a_week, double_a_week, a_wrong_sum])
def test_a_wrong_result_fails_the_audit(fault: Callable[..., list[pd.DataFrame]]) -> None:
    frame, *found = correct_results()
    assert not all(check.passed for check in compare(frame, *fault(*found)))


@pytest.mark.parametrize(
    ("credits", "passed"),
    [
        ("('a', 5, false)", True),
        ("('b', 5, false)", False),
        ("('a', 4, false)", False),
        ("('a', 5, true)", False),
    ],
)
def test_a_torn_or_cancelled_transfer_fails_the_audit(credits: str, passed: bool) -> None:
    with duckdb.connect() as connection:
        for name, rows in (("debits", "('a', 5, false)"), ("credits", credits)):
            connection.execute(f"CREATE VIEW {name} (transfer, miles, cancelled) AS VALUES {rows}")
        assert check_ledger([balance(connection)]).passed == passed


def test_a_missing_java_is_reported_before_anything_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("JAVA_HOME", raising=False)
    result = CliRunner().invoke(main)
    assert (result.exit_code, "Spark needs Java 17" in result.output) == (1, True)


@pytest.mark.timeout(1_500)
def test_the_pipeline_passes_its_audit_after_two_kills(tmp_path: Path) -> None:
    require_program("java", "Spark cannot be tested")
    require_program("mvn", "the jars of Delta Lake cannot be fetched")
    picture = tmp_path / "delays.png"
    options = ["--flights", "1500", "--folder", str(tmp_path / "run"), "--plot", str(picture)]
    run = subprocess.run(
        [sys.executable, "-m", "examples.pipeline", *options, "--jars", delta_jars()],
        cwd=CHECKOUT,
        env=spark_environment(),
        capture_output=True,
        text=True,
        timeout=1_400,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert "Spark killed (SIGKILL)" in run.stdout
    assert "broker killed (SIGKILL)" in run.stdout
    assert len(re.findall("^ok ", run.stdout, re.MULTILINE)) == 5
    assert picture.read_bytes().startswith(b"\x89PNG")
