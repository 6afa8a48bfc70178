"""Regions in /dev/shm: who can read them, and when they are removed."""

from __future__ import annotations

import secrets
from pathlib import Path

import pytest

from storage.io import shared_memory
from storage.io.shared_memory import TmpfsMemory


def test_a_region_outlives_its_mappings_until_it_is_abandoned(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    memory, other, key = TmpfsMemory(str(data)), TmpfsMemory(str(tmp_path)), secrets.randbits(52)
    first, second = memory.extend(key, 2), memory.extend(key, 3)
    first[:], second[:2] = b"ab", b"cd"
    memory.remove_abandoned()
    del first, second
    other.remove_abandoned()
    assert (memory.read(key), other.read(key)) == (b"abcd\0", None)
    data.rmdir()
    other.remove_abandoned()
    assert memory.read(key) is None


def test_another_file_system_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_memory, "DIRECTORY", tmp_path)
    with pytest.raises(OSError, match="not a tmpfs"):
        TmpfsMemory(str(tmp_path)).extend(1, 8)
