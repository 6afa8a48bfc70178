"""The monitoring pages, the alert rules and the console stay in step with the code."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from broker.http.api import ROUTES
from broker.monitoring.problems import Kind

ROOT = Path(__file__).resolve().parents[3]
RUNBOOK_SECTIONS = set(
    re.findall(r"^## (\w+)$", (ROOT / "docs/operations/runbook.md").read_text(), re.MULTILINE)
)
ALERT_RUNBOOKS = set(re.findall(r"runbook: (\w+)", (ROOT / "deploy/prometheus/alerts.yml").read_text()))


def test_every_alert_has_a_runbook_section() -> None:
    assert ALERT_RUNBOOKS <= RUNBOOK_SECTIONS


@pytest.mark.parametrize("kind", Kind)
def test_every_problem_has_an_alert_advice_and_a_row_in_the_guide(kind: Kind) -> None:
    assert kind.label in ALERT_RUNBOOKS
    assert f"  {kind.label}: " in (ROOT / "broker/http/static/overview.js").read_text()
    row = f"| `{kind.label}` | {kind.value.severity} | {'yes' if kind.value.blocks_readiness else 'no'} |"
    assert row in (ROOT / "docs/operations/monitoring.md").read_text()


def test_the_console_page_lists_exactly_the_api_routes() -> None:
    documented = re.findall(
        r"^\| `(GET|POST) /api/v1/(\S+)`", (ROOT / "docs/operations/console.md").read_text(), re.MULTILINE
    )
    assert set(documented) == set(ROUTES)
