"""A table's position survives serialization, belongs to one topic, and names the versions that belong together."""

import pytest
from msgspec.structs import replace

from pyspark_sealog.errors import TableError
from pyspark_sealog.tables.position import MARKER, Position, Version, lag, latest_common
from wire.client.metadata import TopicPartition

A, B = TopicPartition("t", 0), TopicPartition("t", 1)
POSITION = Position("t", "id-1", "upsert", "avro", 3, {"t": {"0": 5}, "$excluded:t": {"0": [[7, 2, 3]]}}, "s")


def test_the_stored_form_is_stable() -> None:
    text = (
        '{"sealog":{"topic":"t","topic_id":"id-1","mode":"upsert","key_format":"avro","batch":3,'
        '"offsets":{"t":{"0":5},"$excluded:t":{"0":[[7,2,3]]}},"snapshot":"s","dead_letters":0,"layout":{}}}'
    )
    assert (POSITION.to_json(), Position.from_json(text)) == (text, POSITION)
    assert text.startswith(MARKER)
    with pytest.raises(TableError, match="another version of sealog"):
        Position.from_json('{"sealog": {"topic": "t"}}')


@pytest.mark.parametrize(
    ("job", "message"),
    [
        (("u", "id-1", "upsert", "avro"), "holds topic t, not u"),
        (("t", "id-2", "upsert", "avro"), "an earlier topic named t"),
        (("t", "id-1", "append", "avro"), "written with --mode upsert"),
        (("t", "id-1", "upsert", "binary"), "compared as --key-format avro"),
    ],
)
def test_another_topic_mode_or_key_format_is_refused(job: tuple[str, str, str, str], message: str) -> None:
    with pytest.raises(TableError, match=message):
        POSITION.check_continues(*job)


@pytest.mark.parametrize(
    ("histories", "expected"),
    [
        (["dcba", "ba"], [2, 0]),
        (["-bba", "--cb-a", "ba"], [1, 3, 0]),
        (["-a", "-b"], None),
        (["a", ""], None),
    ],
)
def test_the_latest_common_snapshot_is_found(histories: list[str], expected: list[int] | None) -> None:
    """A letter is a version at that snapshot, and a dash is one between snapshots."""
    found = latest_common(
        [
            [
                Version(at, replace(POSITION, snapshot=name.strip("-") or None))
                for at, name in enumerate(history)
            ]
            for history in histories
        ]
    )
    assert (found and [version.id for version in found]) == expected


def test_the_lag_is_never_negative() -> None:
    assert lag({A: 5}, {A: 3, B: 4}) == 4
