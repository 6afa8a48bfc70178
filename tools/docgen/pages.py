"""The list of generated pages. `python -m tools.docgen` writes them, and a test checks that they are current."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

from tools.docgen.api_table import api_table
from tools.docgen.cli import cli_page
from tools.docgen.differences_table import differences_table
from tools.docgen.metrics import metrics_page
from tools.docgen.permissions import permissions_page
from tools.docgen.planted_faults import planted_faults_table
from tools.docgen.settings import settings_page
from tools.docgen.topic_settings import topic_settings_page

ROOT = Path(__file__).resolve().parents[2]


def _with_sections(path: str, **sections: str) -> str:
    """Return a handwritten page with the text between each `<!-- begin NAME -->` and `<!-- end NAME -->` replaced."""
    page = (ROOT / path).read_text(encoding="utf-8")
    for name, text in sections.items():
        found = re.search(rf"<!-- begin {name}\b.*?-->\n(.*?)<!-- end {name} -->", page, re.DOTALL)
        if found is None:
            raise ValueError(f"{path} lacks the markers of the generated section {name!r}")
        page = f"{page[: found.start(1)]}\n{text}\n\n{page[found.end(1) :]}"
    return page


_COMPATIBILITY = "docs/reference/compatibility.md"
_TESTING = "docs/internals/testing.md"

PAGES: dict[str, Callable[[], str]] = {
    "docs/reference/cli.md": cli_page,
    "docs/reference/metrics.md": metrics_page,
    "docs/reference/permissions.md": permissions_page,
    "docs/reference/settings.md": settings_page,
    "docs/reference/topic-settings.md": topic_settings_page,
    _COMPATIBILITY: lambda: _with_sections(_COMPATIBILITY, apis=api_table(), differences=differences_table()),
    _TESTING: lambda: _with_sections(_TESTING, faults=planted_faults_table()),
}
"""The function that returns each page's current text, by path from the repository root."""
