"""Runs the Spark benchmark at its smallest size, and checks that its report is complete."""

import json
from contextlib import nullcontext
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from bench import render
from bench.pool import Pool
from bench.setting import SEALOG, Setting
from bench.workloads import spark as workload
from tests.support.shim import require
from tests.support.toolchains import require_program


@pytest.mark.soak
def test_the_benchmark_reports_rates_and_commit_times(
    spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    require("slowflush")
    require_program("mvn", "the Kafka connector's jars cannot be fetched")
    monkeypatch.setattr(workload, "session", lambda: nullcontext(spark))
    setting = Setting(tmp_path, (SEALOG,), lambda _: None)
    with Pool(setting, warmup_transactions=0) as setting.shared:
        result = workload.run(setting, **workload.TINY)
    rates, *commits = result.tables
    assert [row[0] for row in rates.rows] == [
        workload.OURS,
        workload.CONNECTOR[SEALOG],
        workload.WHOLE,
        "the input to noop",
    ]
    assert all(min(rates) > 0 for rates in result.raw["Avro to Delta"].values())
    assert len(commits) == len(workload.TINY["delays_ms"])
    for table in commits:
        for _, _, commit_ms, _, job_s in table.rows:
            assert 0 < commit_ms / 1000 < job_s
    (delay_ms,) = workload.TINY["delays_ms"]
    assert min(row[2] for row in commits[0].rows) > delay_ms, "a commit waits for a flush"
    for targets in ("source to noop", "source to Parquet", "sink", "commit"):
        assert any(target.text.startswith(f"Spark {targets}") for target in result.targets)
    json.dumps(result.as_json())
    assert result.title in render.markdown(result)
