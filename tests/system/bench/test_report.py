"""A comparison keeps its results when a workload fails, and a saved report can be published."""

from __future__ import annotations

import math
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench import placement, publish, runner
from bench.report import Plot, Report, Result, Table, Target
from bench.setting import Setting


def result(name: str) -> Result:
    targets = [
        Target.ratio(f"{name} rate", 300.0, 100.0, "/s", at_least=2),
        Target.ratio(f"{name} CPU", 3.0, 2.0, "ms", at_most=1),
        Target(f"{name} detail", math.nan, 1.0, False),
    ]
    plots = [Plot("a plot", "x", "y", {"sealog": [(1.0, 2.0)]})]
    return Result(name, name, "text", [Table("", ["a"], [[1.0]])], targets, plots)


def test_a_failing_workload_loses_only_its_own_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: Setting) -> Result:
        raise RuntimeError("planned")

    runs = {"first": lambda _: result("first"), "broken": fail, "last": lambda _: result("last")}
    workloads = {name: SimpleNamespace(run=run, TINY={}) for name, run in runs.items()}
    monkeypatch.setattr(runner, "WORKLOADS", workloads)
    monkeypatch.setattr(
        runner, "signal", SimpleNamespace(SIGALRM=0, signal=lambda *_: None, alarm=lambda _: 0)
    )
    file = tmp_path / "report.json"
    runner.run(Report({}, "a command"), Setting(tmp_path, say=lambda _: None), list(runs), "TINY", file)
    saved = Report.load(file)
    assert ([one.name for one in saved.results], saved.failed) == (["first", "last"], ["broken"])


def test_publishing_replaces_the_generated_sections_and_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publish, "README_ROWS", ("one rate", "one CPU", "a row of the failed workload"))
    page, readme = tmp_path / publish.PAGE, tmp_path / "README.md"
    page.parent.mkdir(parents=True)
    for file in (page, readme):
        file.write_text(
            f"before\n<!-- begin {publish.SECTION} -->\nstale\n<!-- end {publish.SECTION} -->\nafter\n"
        )
    (tmp_path / publish.IMAGES).mkdir(parents=True)
    (tmp_path / publish.IMAGES / "stale.png").touch()
    Report({"sealog": "abc", "CPU": "a CPU"}, "a command", [result("one")], ["broken"]).save(
        tmp_path / "r.json"
    )

    publish.publish(Report.load(tmp_path / "r.json"), tmp_path)

    for text in (page.read_text(), readme.read_text()):
        assert text.startswith("before\n")
        assert text.endswith("after\n")
        assert "stale" not in text
        assert "broken" in text
    assert "| one rate | 300 against 100 /s | 3.00 | at least 2 | yes |" in page.read_text()
    assert "| one CPU | 3.00 against 2.00 ms | 1.50 | at most 1 | NO |" in page.read_text()
    assert "| one rate | 300 against 100 /s | 3.00 | higher |" in readme.read_text()
    assert "| one CPU | 3.00 against 2.00 ms | 1.50 | lower |" in readme.read_text()
    assert "one detail" in page.read_text()
    assert "one detail" not in readme.read_text()
    linked = {(page.parent / link).resolve() for link in re.findall(r"\]\((.*\.png)\)", page.read_text())}
    assert linked == set((tmp_path / publish.IMAGES).resolve().iterdir())
    assert len(linked) == 2


def test_each_node_leads_one_block_of_partitions() -> None:
    assert placement.assignment([2, 3, 1], [1, 2, 1]) == [[2, 3, 1], [3, 1, 2], [3, 1, 2], [1, 2, 3]]
