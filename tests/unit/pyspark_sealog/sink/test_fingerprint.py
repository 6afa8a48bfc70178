"""A fingerprint depends on the rows and their destination, and on nothing else."""

import json
from collections import Counter
from pathlib import Path
from uuid import UUID

import numpy as np
import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from pyspark_sealog.client.cluster import TopicInfo
from pyspark_sealog.client.decode import HEADERS_TYPE
from pyspark_sealog.client.encode import Rows, encode_headers
from pyspark_sealog.sink.fingerprint import Fingerprint, RowDigest, plan_digest
from pyspark_sealog.sink.rows import TopicRows

Row = tuple[int, int, bytes | None, bytes | None, tuple[tuple[str, bytes | None], ...]]
"""Topic number, partition, key, value, headers."""

fields = st.sampled_from([None, b"", b"a", b"aa", b"\0"])
headers = st.lists(st.tuples(st.sampled_from(["", "a"]), fields), max_size=2).map(tuple)
rows = st.tuples(st.integers(1, 2), st.integers(-1, 1), fields, fields, headers)


def fingerprint(*tasks: list[Row], plan: str = "") -> Fingerprint:
    digests = [RowDigest() for _ in tasks]
    for digest, task in zip(digests, tasks, strict=True):
        for topic in {row[0] for row in task}:
            _, partitions, keys, values, headers = zip(*(row for row in task if row[0] == topic), strict=True)
            columns = Rows(
                pa.array(keys, pa.binary()),
                pa.array(values, pa.binary()),
                encode_headers(pa.array(map(list, headers), HEADERS_TYPE)),
            )
            digest.add(TopicRows("t", TopicInfo(UUID(int=topic), 2), columns, np.array(partitions, np.int32)))
    return Fingerprint.of(digests, plan)


@given(st.lists(rows, min_size=1, max_size=8), st.data())
def test_order_and_division_among_tasks_do_not_matter(batch: list[Row], data: st.DataObject) -> None:
    shuffled, cut = data.draw(st.permutations(batch)), data.draw(st.integers(0, len(batch)))
    assert fingerprint(shuffled[:cut], shuffled[cut:]).mismatch(str(fingerprint(batch))) is None


@given(st.lists(rows, min_size=1, max_size=4), rows, st.integers(0, 4))
def test_changing_one_field_of_one_row_matters(batch: list[Row], other: Row, field: int) -> None:
    changed = [(*batch[0][:field], other[field], *batch[0][field + 1 :]), *batch[1:]]
    same = fingerprint(changed).mismatch(str(fingerprint(batch))) is None
    assert same == (Counter(changed) == Counter(batch))


def test_duplicates_and_the_border_between_key_and_value_matter() -> None:
    row: Row = (1, -1, b"a", b"bc", ())
    batches = [[row], [row] * 2, [row] * 3, [(1, -1, b"ab", b"c", ())]]
    assert len({fingerprint(batch) for batch in batches}) == len(batches)


def test_the_same_plan_proves_a_replay_but_only_for_the_same_topics() -> None:
    stored = str(fingerprint([(1, -1, None, b"a", ())], plan="p"))
    assert fingerprint([(1, -1, None, b"b", ())], plan="p").mismatch(stored) is None
    assert fingerprint([(1, -1, None, b"b", ())], plan="q").mismatch(stored) == "it had different rows"
    assert "other topics" in str(fingerprint([(2, -1, None, b"a", ())], plan="p").mismatch(stored))
    assert "without a fingerprint" in str(fingerprint([(1, -1, None, b"a", ())]).mismatch(""))


def test_the_plan_is_read_only_from_this_querys_local_checkpoint(tmp_path: Path) -> None:
    (tmp_path / "metadata").write_text(json.dumps({"id": "query"}))
    (tmp_path / "offsets").mkdir()
    (tmp_path / "offsets" / "3").write_text("v1")
    assert plan_digest(str(tmp_path), "query", 3) == plan_digest(f"file://{tmp_path}", "query", 3) != ""
    assert plan_digest(str(tmp_path), "another query", 3) == ""
    assert plan_digest(str(tmp_path), "query", 4) == ""
    assert plan_digest(f"hdfs://namenode{tmp_path}", "query", 3) == ""
