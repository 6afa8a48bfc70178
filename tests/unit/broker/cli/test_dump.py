"""`sealog dump`: text and JSON output of data files. Damage is reported as a problem, never as a traceback."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from broker.cli.main import main
from broker.security.audit import REDACTED
from broker.security.records import USERS
from raftish.core.membership import Membership, encode
from storage.segment.numbering import MEMBERSHIP, NOOP, Entry
from tests.support.sim.layout import seal
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import Producer, create_topic, produce_fields
from tests.support.sim.sealed import export
from tests.unit.storage.replica_chains import Chain
from tests.unit.txn.store.metastore_model import Pair
from txn.store import Put
from wire.apis import ApiKey
from wire.records.encoding import Record, build_batch


@pytest.fixture(scope="module")
def exported(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a data directory with partitions 0 to 2 of topic "t".

    It has a settled segment, a sealed segment with an open transaction, and an active segment.
    """
    world = SimNode()
    create_topic(world.client(), "t", 3)
    producer = Producer(world.client(), "p")
    blocker = Producer(world.client(), "b")
    producer.init()
    blocker.init()
    for commit in (True, False):
        producer.send("t", {0: [b"first", b"second"], 1: [b"\x1b[31mred"]})
        producer.end(commit=commit)
    world.scheduler.advance(1_000)
    seal(world)
    world.scheduler.advance(3_000)
    blocker.send("t", {2: [b"open"]})
    producer.send("t", {2: [b"behind it"]})
    producer.end(commit=False)
    record = Record(b"\xff\x00", None, headers=(("h", b"v"), ("n", None)), timestamp=5)
    world.client().ask(ApiKey.PRODUCE, 9, **produce_fields("t", {1: build_batch([record], compression=4)}))
    seal(world)
    world.client().ask(ApiKey.PRODUCE, 9, **produce_fields("t", {0: batch(b"active")}))
    world.member.metadata.snapshot()
    world.scheduler.advance(1_000)
    return export(world, tmp_path_factory.mktemp("dump") / "data")


@pytest.fixture
def data(exported: Path, tmp_path: Path) -> Path:
    copy = tmp_path / "data"
    shutil.copytree(exported, copy)
    return copy


def run(*arguments: object) -> Result:
    result = CliRunner().invoke(main, ["dump", *map(str, arguments)])
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result


def items(*arguments: object, exit_code: int = 0) -> list[dict[str, Any]]:
    result = run("--json", *arguments)
    assert result.exit_code == exit_code, result.output
    return [json.loads(line) for line in result.output.splitlines()]


def of(kind: str, found: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [item for item in found if item["kind"] == kind]


def segments(data: Path) -> list[Path]:
    return sorted(Path(one["path"]) for one in of("segment", items(data / "t")))


def test_topic_dump_lists_segments_batches_and_records(data: Path) -> None:
    found = items(data / "t", "--records")
    assert [(one["state"], one["settled"], one["topic"]) for one in of("segment", found)] == [
        ("SEALED", True, "t"),
        ("SEALED", False, "t"),
        ("ACTIVE", False, "t"),
    ]
    assert [(one["partition"], one["base_offset"], one["outcome"]) for one in of("batch", found)] == [
        (0, 0, "committed"),
        (1, 0, "committed"),
        (0, 2, "aborted"),
        (1, 1, "aborted"),
        (2, 0, "open"),
        (2, 1, "aborted"),
        (1, 2, None),
        (0, 4, None),
    ]
    assert {one["partition"]: one["aborted"] for one in of("partition", found)[:2]} == {
        0: [[1, 2, 3]],
        1: [[1, 1, 1]],
    }
    records = of("record", found)
    assert [one["value"] for one in records[:3]] == ["first", "second", "\x1b[31mred"]
    assert records[-2] == {
        "kind": "record",
        "partition": 1,
        "offset": 2,
        "timestamp_ms": 5,
        "key": {"base64": "/wA="},
        "value": None,
        "headers": [["h", "v"], ["n", None]],
    }
    assert not of("problem", found)
    assert found == items(segments(data)[0].parent, "--records"), "the same by its folder"


def test_partition_offset_and_limit_filters(data: Path) -> None:
    def batches(*arguments: object) -> list[tuple[int, int]]:
        return [(one["partition"], one["base_offset"]) for one in of("batch", items(data / "t", *arguments))]

    assert batches("--partition", 0) == [(0, 0), (0, 2), (0, 4)]
    assert batches("--partition", 0, "--from-offset", 1) == [(0, 0), (0, 2), (0, 4)]
    assert batches("--partition", 0, "--from-offset", 2) == [(0, 2), (0, 4)]
    assert batches("--partition", 0, "--from-offset", 4) == [(0, 4)]
    assert batches("--limit", 3) == [(0, 0), (1, 0), (0, 2)]
    assert batches("--limit", 0) == []
    assert batches("--partition", 9) == []
    records = of("record", items(data / "t", "--partition", 0, "--from-offset", 1, "--limit", 1, "--records"))
    assert [one["offset"] for one in records] == [1]


def test_copied_segment_shows_outcomes_only_with_its_settled_file(data: Path, tmp_path: Path) -> None:
    elsewhere = tmp_path / "else" / "where" / "deep"
    elsewhere.mkdir(parents=True)
    copy = elsewhere / "copy.seg"
    shutil.copy(segments(data)[0], copy)
    found = items(copy)
    assert {one["outcome"] for one in of("batch", found)} == {"unknown"}
    shutil.copy(segments(data)[0].with_suffix(".settled"), elsewhere / "copy.settled")
    assert {one["outcome"] for one in of("batch", items(copy))} == {"committed", "aborted"}
    (outcomes,) = items(elsewhere / "copy.settled")
    assert (outcomes["topic"], outcomes["partitions"]["0"]) == (
        "t",
        {"first": 0, "end": 4, "aborted": [[1, 2, 3]]},
    )


def test_text_output_is_readable_and_escapes_control_characters(data: Path) -> None:
    result = run(data / "t", "--records")
    assert result.exit_code == 0
    assert "\x1b" not in result.output
    assert '"\\u001b[31mred"' in result.output
    assert (
        f"topic t, segment {int(segments(data)[0].stem)}, partitions 0-2, sealed, settled, " in result.output
    )
    assert "partition 0: offsets 0 to 4 (excluded)" in result.output
    assert "aborted 2-3 of 1" in result.output
    assert 'key base64:"/wA=" value null headers "h"="v" "n"=null' in result.output
    assert "offsets 2-3, 2 records" in result.output
    assert re.search(r"prepare 1/0/\d+; loss term 0 in partitions 0-2", result.output)
    assert re.search(r"; aborted 1/\d/\d+", result.output)
    assert run(segments(data)[0].with_suffix(".settled")).output.count("aborted") == 2


@pytest.mark.parametrize("number", [0, 1, 2])
def test_damage_is_reported_with_path_and_position(data: Path, number: int) -> None:
    path = segments(data)[number]
    content = path.read_bytes()
    sealed = number < 2
    (entry, *_) = of("batch", items(path))
    step = max(1, len(content) // 60) if sealed else 4_001
    for at in [*range(0, len(content), step), entry["position"] + 40]:
        damaged = bytearray(content)
        damaged[at] ^= 0x10
        path.write_bytes(damaged)
        result = run("--json", path, "--records")
        problems = [json.loads(line) for line in result.output.splitlines() if '"problem"' in line]
        assert all(one["path"] == str(path) and one["position"] >= 0 and one["reason"] for one in problems)
        if at < 4_096 or entry["position"] <= at < entry["position"] + entry["size_bytes"]:
            assert problems, at
            assert result.exit_code == (1 if sealed or at < 4_096 else 0)
    for size in (0, 7, 4_095, 5_000 if sealed else 4_100):
        path.write_bytes(content[:size])
        result = run(path)
        assert result.exit_code in (0, 1)
        assert result.exit_code == 1 or not sealed or size == 5_000
    path.write_bytes(content)
    assert run(path).exit_code == 0


def test_unrecognized_or_missing_path_is_an_error(data: Path, tmp_path: Path) -> None:
    stranger = tmp_path / "x.txt"
    stranger.write_bytes(b"hello" * 2_000)
    for path, said in (
        (stranger, "at byte 0: this is not a segment file"),
        (tmp_path / "absent", "neither a file nor a topic"),
        (data / "nosuchtopic", "neither a file nor a topic"),
        (tmp_path, "has no segments"),
    ):
        result = run(path)
        assert result.exit_code == 1
        assert said in result.output
    stranger.write_bytes(b"SEALOGST" + b"\1" * 100)
    assert "the header is damaged" in run(stranger).output
    stranger.write_bytes(b"metastor" + b"\1" * 100)
    assert run(stranger).exit_code == 1


def test_metadata_dump_lists_records_and_the_damage_of_a_segment(data: Path) -> None:
    sealed, snapshot = sorted((data / "raft" / "metadata").glob("*.seg"))
    for path in (data / "metadata", snapshot, sealed):
        puts = of("put", items(path, "--records"))
        assert {one["key"]: one["value"] for one in puts}["/topic/t"]["partitions"] == 3
        assert '"/topic/t"' in run(path, "--records").output
    damaged = bytearray(sealed.read_bytes())
    damaged[puts[0]["position"] + 9] ^= 1
    sealed.write_bytes(damaged)
    (problem,) = of("problem", items(sealed, exit_code=1))
    assert problem["position"] == puts[0]["position"]


def test_password_hashes_are_hidden_in_batches_and_snapshots(tmp_path: Path) -> None:
    pair = Pair()
    pair.open()
    pair.apply([Put(f"{USERS}alice", "the hash")])
    pair.group.snapshot()
    pair.scheduler.advance(100)
    for segment in pair.group.log.replica.segments:
        (tmp_path / Path(segment.path).name).write_bytes(pair.disk.content(segment.path))
    assert [one["value"] for one in of("put", items(tmp_path, "--records"))] == [REDACTED] * 2
    assert "the hash" not in run(tmp_path, "--records").output


def test_replicated_segment_dump_shows_raft_indexes_and_control_entries(tmp_path: Path) -> None:
    chain = Chain(2)
    last = chain.replica.last_index
    packed = encode(Membership(frozenset({1, 2}), frozenset({9})))
    said = [(NOOP, b""), (MEMBERSHIP, packed), (MEMBERSHIP, b"?")]
    chain.replica.write(None, [Entry(2, last + n, *one) for n, one in enumerate(said, 1)])
    paths = []
    for segment in chain.replica.segments:
        paths.append(tmp_path / segment.path.rpartition("/")[2])
        paths[-1].write_bytes(chain.disk.content(segment.path))
    found = items(paths[1])
    (segment_,) = of("segment", found)
    assert segment_["log"] == {
        "first_segment": 2,
        "first_index": 6,
        "last_index": 10,
        "previous_term": 1,
        "members": None,
    }
    assert [one["index"] for one in of("batch", found)] == [6, 7, 8, 9]
    assert of("entry", found) == [
        {
            "kind": "entry",
            "position": found[-1]["position"],
            "index": 10,
            "term": 1,
            "says": "roll",
            "child": 3,
            "created_ms": 110,
        }
    ]
    assert not of("entry", items("--partition", 0, paths[1]))
    found = of("entry", items(paths[2]))
    assert [(one["index"], one["says"]) for one in found] == [(13, "noop"), (14, "members"), (15, "members")]
    assert found[1]["members"] == {"voters": [1, 2], "learners": [9]}
    text = run(*paths).output
    assert "entries 6 to 10 after term 1, members unknown" in text
    assert "entry 10 term 1: roll to segment 3" in text
    assert "entry 14 term 2: voters [1, 2] and learners [9]" in text
    assert "entry 13 term 2: noop" in text
    shown = items(tmp_path)
    assert [one["segment"] for one in of("segment", shown)] == [1, 2, 3]
