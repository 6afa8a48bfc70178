"""With a damaged file, the broker refuses to start, serves the original data, or lets readers detect the damage.

For a longer run use `./run fuzz folder --seconds N`.
"""

from __future__ import annotations

import random
from collections import Counter

import pytest

from tests.simulation.fuzz.data_folder import (
    REFUSALS,
    FolderNode,
    Image,
    build_images,
    damaged,
    outcome,
    read_all,
)

SEEDS = 300


@pytest.fixture(scope="module")
def images() -> dict[str, Image]:
    return {image.name: image for image in build_images()}


def test_damaged_data_directory_is_refused_or_reads_correctly(images: dict[str, Image]) -> None:
    found: Counter[str] = Counter()
    for seed in range(SEEDS):
        chance = random.Random(seed)
        image = chance.choice(list(images.values()))
        files, what = damaged(image, chance)
        try:
            found[outcome(image, files)] += 1
        except Exception as error:
            raise AssertionError(f"seed {seed}, the {image.name} folder, {what}") from error
    assert set(found) <= {"refused", "served", "unreadable", "cut"}
    assert min(found["refused"], found["served"], found["unreadable"]) > SEEDS // 40, (
        "otherwise these seeds test nothing"
    )


def used(data: bytes) -> int:
    return len(data.rstrip(b"\0"))


def active_segments(image: Image) -> list[str]:
    return [path for path, data in image.files.items() if path.endswith(".seg") and used(data) < len(data)]


@pytest.mark.parametrize("name", ["clean", "killed", "power cut", "checkpointed"])
def test_the_last_record_flushed_long_ago_is_never_cut_away(images: dict[str, Image], name: str) -> None:
    """The record is last in its file, so no later entry proves that it was durable."""
    image = images[name]
    segments = active_segments(image)
    assert segments
    for path in segments:
        data = bytearray(image.files[path])
        data[used(data) - 1] ^= 1
        assert outcome(image, image.files | {path: bytes(data)}) in ("refused", "unreadable")
        assert outcome(image, image.files | {path: bytes(data[: used(data) - 1])}) in (
            "refused",
            "unreadable",
        )


@pytest.mark.parametrize("name", ["clean", "killed", "power cut", "checkpointed"])
def test_a_metadata_log_that_was_cut_short_is_refused(images: dict[str, Image], name: str) -> None:
    """The truncation also removes the entries that recorded how far the log was durable."""
    image = images[name]
    path = max(path for path in image.files if path.startswith("raft/metadata/"))
    for size in range(0, used(image.files[path]) - 1, 97):
        with pytest.raises(REFUSALS):
            FolderNode(image.files | {path: image.files[path][:size]}, memory=image.memory, **image.settings)


def test_topics_are_not_removed_because_the_metadata_store_is_gone(images: dict[str, Image]) -> None:
    image = images["killed"]
    for gone in (("raft/metadata/",), ("raft/metadata/", "raft/loss-record"), ("raft/",)):
        files = {path: data for path, data in image.files.items() if not path.startswith(gone)}
        with pytest.raises(REFUSALS, match=r"missing|has no files"):
            FolderNode(files)


@pytest.mark.parametrize("name", ["raft/loss-record.0", "raft/loss-record.1"])
def test_a_damaged_or_missing_copy_of_the_loss_record_is_ignored(images: dict[str, Image], name: str) -> None:
    image = images["clean"]
    note = image.files[name]
    others = {path: data for path, data in image.files.items() if path != name}
    for files in (others, others | {name: b""}, others | {name: note[:5] + b"9" + note[6:]}):
        assert read_all(FolderNode(files)) == image.truth
