"""Every workload and figure in bench/ runs at its smallest size and produces a complete report."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import ModuleType

import pytest

from bench import baseline, calls, pool, render, throughput
from bench.figures import FIGURES, profile
from bench.load import JavaLoad, LoadFailed
from bench.report import Report, Result
from bench.setting import KAFKA, SEALOG, Setting
from bench.workloads import WORKLOADS
from tests.support.broker_process import CHECKOUT
from tests.support.campaigns import sized
from tests.support.jvm.kafka_process import require_kafka
from tests.support.shim import require

# All tests share one JVM, so they run in one worker.
pytestmark = pytest.mark.xdist_group("bench")

BESIDE_KAFKA = sized(["end-to-end"], soak=["end-to-end", "bulk"])
"""Only these workloads run against Kafka too, because starting Kafka is slow."""

IN_TESTS_SPARK = "spark"
"""This workload is tested with the Spark tests, where it can share their session."""

IN_TESTS_TIERED = "tiered"
"""This figure stops its Spark session, so tests/system/tiered/ tests it in a process of its own."""

SLOW = {
    "queue",
    "pipeline",
    "growth",
    "latency",
    "security",
    "snapshots",
    "many-topics",
    "cluster-topics",
    "fetch-sealed",
    "commits",
    "failover",
    "profile",
    "restart",
}
"""These take ten seconds or more even at their smallest size, so only `--soak` runs them."""


def cases(names: Iterable[str]) -> list[object]:
    return [pytest.param(name, marks=[pytest.mark.soak] if name in SLOW else []) for name in names]


@pytest.fixture(scope="module")
def load() -> Iterator[JavaLoad]:
    """One JVM for all tests, because JVM startup dominates workloads of this size."""
    require_kafka()
    with JavaLoad() as load:
        yield load


@pytest.fixture
def share(load: JavaLoad, monkeypatch: pytest.MonkeyPatch) -> Callable[[ModuleType], None]:
    return lambda module: monkeypatch.setattr(module, "JavaLoad", lambda: nullcontext(load))


def check(result: Result) -> None:
    assert result.tables
    for table in result.tables:
        assert table.rows
        for row in table.rows:
            assert len(row) == len(table.columns)
    json.dumps(result.as_json())
    assert result.title in render.markdown(result)
    page = render.html_page(Report({"machine": "this"}, "a command", [result]))
    assert page.count("<svg") == len(result.plots)


@pytest.mark.parametrize("name", cases(name for name in WORKLOADS if name != IN_TESTS_SPARK))
def test_workload_runs_at_its_smallest_size(
    name: str, tmp_path: Path, share: Callable[[ModuleType], None]
) -> None:
    require("slowflush")
    workload = WORKLOADS[name]
    share(pool)
    if hasattr(workload, "JavaLoad"):
        share(workload)
    systems = (SEALOG, KAFKA) if name in BESIDE_KAFKA else (SEALOG,)
    setting = Setting(tmp_path, systems, lambda _: None)
    with pool.Pool(setting, warmup_transactions=2) as setting.shared:
        result = workload.run(setting, **workload.TINY)
    check(result)
    said = {str(cell) for table in result.tables for row in [table.columns, *table.rows] for cell in row}
    assert any(SEALOG in cell for cell in said)
    numbers = [
        cell for table in result.tables for row in table.rows for cell in row if isinstance(cell, float)
    ]
    assert any(number > 0 for number in numbers if not math.isnan(number))
    assert {"QUICK", "FULL"} <= set(vars(workload))


@pytest.mark.parametrize("name", cases(name for name in FIGURES if name != IN_TESTS_TIERED))
def test_figure_runs_at_its_smallest_size(
    name: str, tmp_path: Path, share: Callable[[ModuleType], None]
) -> None:
    require("slowflush")
    figure = FIGURES[name]
    if hasattr(figure, "JavaLoad"):
        share(figure)
    result = figure.run(tmp_path, **figure.TINY)
    check(result)
    page = tmp_path / "page.md"
    page.write_text("# A page\n", encoding="utf-8")
    render.put_section(page, name, render.markdown(result))
    once = page.read_text(encoding="utf-8")
    render.put_section(page, name, render.markdown(result))
    assert page.read_text(encoding="utf-8") == once
    assert once.startswith("# A page\n")
    assert result.title in once


@pytest.mark.soak
def test_cached_benchmark_data_is_written_once(tmp_path: Path, share: Callable[[ModuleType], None]) -> None:
    """A second run of `restart` finds what the first one wrote, and adds nothing."""
    restart = FIGURES["restart"]
    share(restart)
    note = tmp_path / "full.written.json"
    restart.run(tmp_path, **restart.TINY)
    written = json.loads(note.read_text())
    assert written["megabytes"] == 1
    assert written["transactions"] >= 20
    restart.run(tmp_path, **restart.TINY)
    assert json.loads(note.read_text()) == written


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_calls_are_counted_on_every_node(tmp_path: Path, nodes: int) -> None:
    result = calls.run(tmp_path, nodes=nodes, producers=3, transactions=20, top=10_000)
    check(result)
    # Each replica updates the producer's state once for each of the four batches.
    assert dict(result.tables[0].rows)["segment/producers.py: update"] == pytest.approx(4 * nodes, rel=0.3)


@pytest.mark.soak
def test_transactions_are_compared_with_a_baseline(
    tmp_path: Path, share: Callable[[ModuleType], None]
) -> None:
    share(baseline)
    result = baseline.transactions(tmp_path, CHECKOUT, seconds=1, rounds=1)
    check(result)
    assert len(result.targets) == 3


def test_records_that_are_refused_give_no_rate(tmp_path: Path, load: JavaLoad) -> None:
    with Setting(tmp_path).system(SEALOG, settings={"message_max_bytes": 50_000}) as broker:
        load.ask("topic", broker, topic="t", partitions=1)
        assert throughput.produce(load, broker, "t", records=8, record_bytes=40_000).megabytes_per_s > 0
        with pytest.raises(LoadFailed, match="did not report 8 records sent"):
            throughput.produce(load, broker, "t", records=8, record_bytes=60_000)


def test_the_parts_of_a_profile_name_existing_paths() -> None:
    paths = [path for part, paths in profile.PARTS.items() if part != profile.EVENT_LOOP for path in paths]
    assert [path for path in paths if not (CHECKOUT / path).exists()] == []


def test_a_profile_sample_counts_for_its_innermost_component() -> None:
    loop, commit = "run (asyncio/runners.py)", "commit (txn/core/commit_protocol.py)"
    stacks = {
        (loop,): 100,
        (loop, commit): 50,
        (loop, commit, "apply (txn/store/store.py)", "packb (msgpack/__init__.py)"): 40,
        (loop, "check (broker/replicas/single/retention.py)"): 10,
    }
    by_part, by_function = profile.shares(Counter(stacks))
    assert by_part == {
        profile.EVENT_LOOP: 50,
        "transactions": 25,
        "metadata store and shard journal": 20,
        profile.OTHER: 5,
    }
    assert by_function == {
        "`commit` (txn/core/commit_protocol.py)": 25,
        "`packb` (msgpack/__init__.py)": 20,
        "`check` (broker/replicas/single/retention.py)": 5,
    }
