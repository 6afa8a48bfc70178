"""Replays the scenarios in transcripts/. To regenerate them: python -m tests.unit.raftish.core.transcript"""

from __future__ import annotations

import pytest

from tests.unit.raftish.core.transcript import FOLDER, replay

PATHS = sorted(FOLDER.glob("*.txt"))


@pytest.mark.parametrize("path", PATHS, ids=lambda path: path.stem)
def test_scenario_matches_its_transcript(path):
    text = path.read_text(encoding="utf-8")
    assert replay(text) == text


def test_transcripts_exist_and_have_output():
    assert len(PATHS) >= 10
    for path in PATHS:
        lines = path.read_text(encoding="utf-8").splitlines()
        assert sum(not line.startswith((">", "#")) for line in lines if line) > 10, path.stem
