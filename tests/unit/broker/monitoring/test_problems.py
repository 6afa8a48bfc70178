"""Problems are derived from a node's state, logged once, and decide its readiness."""

from __future__ import annotations

import json
import logging

import pytest

from broker.health.monitor import DiskSpace
from broker.monitoring.logs import JsonFormatter, TextFormatter
from broker.monitoring.problems import LOG_DELAY_MS, LOGGED_PER_KIND, Finding, Kind, Problems
from tests.support.sim.node import SimNode

GIB = 1 << 30


def update(problems: Problems, findings: list[Finding], now_ms: int) -> None:
    problems.update(problems.describe(findings, now_ms), now_ms)


def test_a_problem_is_logged_once_when_it_begins_and_once_when_it_ends(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "sealog")
    problems = Problems(1)
    for now_ms in (10, 20):
        update(problems, [Finding(Kind.DISK_FULL, "node 1", f"full at {now_ms}")], now_ms)
    assert [(one.since_ms, one.message) for one in problems.active] == [(10, "full at 20")]
    for now_ms in (30, 40):
        update(problems, [], now_ms)
    assert [(one.levelname, one.message) for one in caplog.records] == [
        ("ERROR", "problem disk_full: full at 10"),
        ("INFO", "resolved disk_full: node 1"),
    ]


def test_an_election_is_shown_but_not_logged_and_an_outage_does_not_flood_the_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "sealog")
    problems = Problems(1)
    leaderless = [Finding(Kind.RANGE_LEADERLESS, f"t {index}", "no leader") for index in range(500)]
    update(problems, leaderless, 0)
    assert (len(problems.active), problems.blocks_readiness) == (500, False)
    update(problems, [], LOG_DELAY_MS - 1)
    update(problems, leaderless, LOG_DELAY_MS)
    assert not caplog.records
    update(problems, leaderless, 2 * LOG_DELAY_MS)
    assert caplog.messages[LOGGED_PER_KIND:] == ["problem range_leaderless: and 490 more"]


@pytest.mark.parametrize(
    ("space", "kinds", "ready"),
    [
        (DiskSpace(), [], True),
        (DiskSpace(20 * GIB, 3 * GIB), [], True),
        (DiskSpace(20 * GIB, GIB), ["disk_low"], True),
        (DiskSpace(GIB, GIB // 6), ["disk_low"], True),
        (DiskSpace(4000 * GIB, 100 * GIB), [], True),
        (DiskSpace(20 * GIB, 0), ["disk_full"], False),
    ],
)
def test_free_space_decides_the_disk_problems(space: DiskSpace, kinds: list[str], ready: bool) -> None:
    monitor = SimNode().node.monitor
    monitor.disk_space = lambda: space
    monitor.check()
    status = monitor.describe_node()
    assert ([one.kind for one in status.problems], status.ready) == (kinds, ready)


def test_a_stopping_node_is_not_ready() -> None:
    monitor = SimNode().node.monitor
    monitor.stop()
    assert (monitor.phase, monitor.ready) == ("stopping", False)


def test_a_name_with_a_line_break_cannot_forge_a_log_line() -> None:
    record = logging.makeLogRecord(
        {
            "msg": "group %s",
            "args": ("a\nb",),
            "levelname": "INFO",
            "name": "sealog",
            "created": 1.5,
            "subject": "s",
        }
    )
    assert TextFormatter().format(record) == "1970-01-01T00:00:01.500Z INFO    group a\\x0ab"
    assert json.loads(JsonFormatter(3).format(record)) == {
        "time": "1970-01-01T00:00:01.500Z",
        "level": "info",
        "node": 3,
        "logger": "sealog",
        "message": "group a\nb",
        "subject": "s",
    }
