"""A table's position survives serialization, belongs to one topic, and determines the next batch."""

import pytest

from pyspark_sealog.errors import TableError
from pyspark_sealog.tables.position import MARKER, Position, lag, next_batch
from wire.client.metadata import TopicPartition

A, B = TopicPartition("t", 0), TopicPartition("t", 1)
POSITION = Position("t", "id-1", "append", 3, {A: 5, B: 0})


def test_the_stored_form_is_stable() -> None:
    text = '{"sealog": {"topic": "t", "topic_id": "id-1", "mode": "append", "batch": 3, "offsets": {"0": 5, "1": 0}}}'
    assert (POSITION.to_json(), Position.from_json(text)) == (text, POSITION)
    assert text.startswith(MARKER)


@pytest.mark.parametrize(
    ("job", "message"),
    [
        (("u", "id-1", "append"), "holds topic t, not u"),
        (("t", "id-2", "append"), "an earlier topic named t"),
        (("t", "id-1", "upsert"), "written with --mode append"),
    ],
)
def test_another_topic_or_mode_is_refused(job: tuple[str, str, str], message: str) -> None:
    with pytest.raises(TableError, match=message):
        POSITION.check_continues(*job)


def test_a_new_table_starts_at_the_log_start_and_obeys_the_limit() -> None:
    assert next_batch({}, {A: 10, B: 0}, {A: 40, B: 10}, 20) == ({A: 10, B: 0}, {A: 25, B: 5})


def test_expired_records_are_not_skipped_in_old_or_added_partitions() -> None:
    assert next_batch({A: 5}, {A: 8, B: 2}, {A: 9, B: 4}, 100) == ({A: 5, B: 0}, {A: 9, B: 4})


def test_the_position_does_not_follow_an_end_offset_that_is_behind() -> None:
    assert next_batch({A: 5, B: 1}, {A: 0, B: 0}, {A: 3}, 100) == ({A: 5, B: 1}, {A: 5, B: 1})
    assert lag({A: 5}, {A: 3, B: 4}) == 4
