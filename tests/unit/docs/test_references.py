"""References to the documentation resolve, wherever they are: in code, error messages, scripts or other pages.

The MkDocs build in test_site.py checks the links between the pages of the site.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
SUFFIXES = {".py", ".md", ".yml", ".json", ".js", ".toml"}
UNTRACKED = {"__pycache__", "bench-report", "build", "dist", "node_modules", "site", "target"}

REFERENCE = re.compile(r'(?<![\w/])(docs/[\w/.-]+\.md)(?:#([\w-]+)|`?, \\?"([A-Z][^"\\]*)\\?")?')
NUMBERED = re.compile(r"(?:\bdesign|\.md\)?),? \(?(?:\w+ and )?sections? \d|\(sections? \d", re.IGNORECASE)
SOURCE_PATH = re.compile(
    r"`((?:bench|broker|deploy|examples|raftish|storage|tests|tools|txn|wire)/[\w/.-]*)`"
)


def sources() -> Iterator[Path]:
    """Yield the project's text files, except the changelog, which names pages as they were, and this module."""
    yield ROOT / "run"
    for directory, subdirectories, names in os.walk(ROOT):
        subdirectories[:] = [name for name in subdirectories if name[0] != "." and name not in UNTRACKED]
        for path in (Path(directory, name) for name in names):
            if path.suffix in SUFFIXES and path not in (ROOT / "CHANGELOG.md", Path(__file__).resolve()):
                yield path


def headings(page: Path) -> set[str]:
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)
    return set(re.findall(r"^#+ (.+)$", text, re.MULTILINE))


def anchor_of(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def broken_references(text: str) -> list[str]:
    """Return the references to missing pages, headings and anchors, and all references by section number."""
    text = re.sub(r"\s*\n\s*(?:# )?", " ", text)  # A reference may wrap, also within a comment.
    broken = NUMBERED.findall(text)
    for match in REFERENCE.finditer(text):
        path, anchor, heading = match.groups()
        page = ROOT / path
        if (
            not page.is_file()
            or (heading and heading.rstrip(".,") not in headings(page))
            or (anchor and anchor not in map(anchor_of, headings(page)))
        ):
            broken.append(match[0])
    return broken


def test_all_references_to_the_documentation_resolve() -> None:
    broken = [
        f"{path.relative_to(ROOT)}: {reference}"
        for path in sources()
        for reference in broken_references(path.read_text(encoding="utf-8"))
    ]
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize(
    ("text", "is_broken"),
    [
        ('See docs/design.md, "Commit protocol".', False),
        ('# See docs/design.md, "Commit\n    # protocol".', False),
        ("[Design](docs/design.md#commit-protocol)", False),
        ("RFC 5802, section 3", False),
        ("See docs/missing.md.", True),
        ('See docs/design.md,\n    "Missing heading".', True),
        ("[Design](docs/design.md#missing)", True),
        ("(design, section 5)", True),
        ("(design, T8 and section 14)", True),
        ("docs/raft.md, section 7", True),
    ],
)
def test_the_check_tells_good_references_from_broken_ones(text: str, is_broken: bool) -> None:
    assert bool(broken_references(text)) == is_broken


def test_links_in_the_top_level_pages_resolve() -> None:
    for page in ROOT.glob("*.md"):
        for target in re.findall(r"\]\(([^)#:]+)[)#]", page.read_text(encoding="utf-8")):
            assert (ROOT / target).exists(), f"{page.name} links to {target}"


def test_source_paths_in_the_documentation_exist() -> None:
    missing = [
        f"{page.relative_to(ROOT)}: {path}"
        for page in sources()
        if page.suffix == ".md"
        for path in SOURCE_PATH.findall(page.read_text(encoding="utf-8"))
        if not (ROOT / path).exists()
    ]
    assert not missing, "\n".join(missing)
