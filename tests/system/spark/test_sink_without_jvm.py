"""The sink's commit rules against real brokers: it writes a batch, proves that it is already written, or fails."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from click.testing import CliRunner

from bench.systems.sealog import SealogProcess
from broker.cli.main import main
from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.decode import HEADERS_TYPE
from pyspark_sealog.errors import BatchConflictError, SealogError
from tests.system.spark.harness.topics import Topics
from tests.system.spark.harness.without_jvm import QueryRun, rows, save
from wire.admin import multi_producer as messages


@pytest.fixture
def topic(admin: Topics) -> str:
    return admin.create(3)


def test_a_replay_with_other_tasks_and_another_row_order_is_skipped(admin: Topics, topic: str) -> None:
    QueryRun(admin.options(topic=topic), "q").write(0, rows([1, 2]), rows([3]))
    restarted = QueryRun(admin.options(topic=topic), "q")
    restarted.write(0, rows([3, 1]), rows([]), rows([2]))
    restarted.write(1, rows([4]))
    admin.await_numbers(topic, [1, 2, 3, 4])


@pytest.mark.parametrize(
    ("batch_id", "numbers", "reason"),
    [
        (1, [2, 3], "it had different rows"),
        (1, [2, 2], "it had different rows"),
        (0, [1, 2, 3], "can only verify a replay of the last batch"),
    ],
)
def test_new_rows_under_a_restored_checkpoint_are_an_error_until_the_sink_id_changes(
    batch_id: int, numbers: list[int], reason: str, admin: Topics, topic: str
) -> None:
    original = QueryRun(admin.options(topic=topic), "q")
    original.write(0, rows([1]))
    original.write(1, rows([2]))
    for _ in range(2):
        with pytest.raises(BatchConflictError, match=reason):
            QueryRun(admin.options(topic=topic), "q").write(batch_id, rows(numbers))
    QueryRun(admin.options(topic=topic, sinkId="new"), "q").write(batch_id, rows(numbers))
    admin.await_numbers(topic, [1, 2, *numbers])


def test_a_new_checkpoint_under_an_old_sink_id_is_an_error_even_with_equal_rows(
    admin: Topics, topic: str
) -> None:
    options = admin.options(topic=topic, sinkId="s")
    QueryRun(options, "old").write(0, rows([1]))
    with pytest.raises(BatchConflictError, match="another query or another checkpoint"):
        QueryRun(options, "new").write(0, rows([1]))


def test_one_batch_id_can_be_written_once_to_each_topic(admin: Topics, topic: str) -> None:
    second = admin.create()
    for name in (topic, second) * 2:
        save(admin.options(topic=name, sinkId="s", batchId=7), rows([1, 2]))
    for name in (topic, second):
        save(admin.options(topic=name), rows([3]))
        admin.await_numbers(name, [1, 2, 3])


def test_a_batch_id_that_is_reused_for_another_destination_is_an_error(admin: Topics, topic: str) -> None:
    options = admin.options(sinkId=topic, batchId=7)
    save(options, rows([1], topic=topic, partition=0))
    with pytest.raises(BatchConflictError, match="it went to other topics"):
        save(options, rows([1], topic=admin.create(), partition=0))
    with pytest.raises(BatchConflictError, match="it had different rows"):
        save(options, rows([1], topic=topic, partition=1))
    admin.delete(topic)
    admin.create_topic(topic, 3)
    with pytest.raises(BatchConflictError, match="deleted and created again"):
        save(options, rows([1], topic=topic, partition=0))


def test_a_backfill_with_a_lower_batch_id_is_an_error(admin: Topics, topic: str) -> None:
    save(admin.options(topic=topic, sinkId="daily", batchId=20260102), rows([2]))
    with pytest.raises(BatchConflictError, match="already committed batch 20260102"):
        save(admin.options(topic=topic, sinkId="daily", batchId=20260101), rows([1]))


def test_an_empty_write_does_not_use_up_its_batch_id(admin: Topics, topic: str) -> None:
    for numbers in ([], [1]):
        save(admin.options(topic=topic, sinkId="daily", batchId=1), rows(numbers))
    admin.await_numbers(topic, [1])


def test_an_empty_replay_aborts_what_the_earlier_run_left(admin: Topics, topic: str) -> None:
    old, new = (QueryRun(admin.options(topic=topic), "q") for _ in range(2))
    uncommitted = old.run_tasks(0, [rows([1, 2, 3])])
    new.write(0, rows([]))
    with pytest.raises(SealogError, match="taken over by another run"):
        old.commit(uncommitted)
    new.write(1, rows([4]))
    admin.await_numbers(topic, [4])


def test_of_two_drivers_the_slower_one_succeeds_only_with_the_same_rows(admin: Topics, topic: str) -> None:
    same, different, winner = (QueryRun(admin.options(topic=topic), "q") for _ in range(3))
    of_same, of_different = same.run_tasks(0, [rows([1])]), different.run_tasks(0, [rows([1, 2])])
    winner.write(0, rows([1]))
    same.commit(of_same)
    with pytest.raises(BatchConflictError, match="it had different rows"):
        different.commit(of_different)
    admin.await_numbers(topic, [1])


def test_only_the_tasks_that_spark_accepted_are_committed_and_a_late_abort_changes_nothing(
    admin: Topics, topic: str
) -> None:
    run = QueryRun(admin.options(topic=topic), "q")
    _speculative, accepted = run.run_tasks(0, [rows([1, 2])], [rows([1, 2])])
    with pytest.raises(SealogError, match="did not all finish"):
        run.commit([accepted, None])
    assert admin.numbers(topic) == []
    run.commit([accepted])
    run.commit([accepted])
    run.abort([accepted, None])
    run.write(1, rows([3]))
    admin.await_numbers(topic, [1, 2, 3])


def test_a_skipped_batch_is_an_error_if_the_brokers_record_expires_before_the_commit(
    admin: Topics, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    QueryRun(admin.options(topic=topic), "q").write(0, rows([1]))
    restarted = QueryRun(admin.options(topic=topic), "q")
    skipped = restarted.run_tasks(0, [rows([1, 2])])
    monkeypatch.setattr(Cluster, "call_multi_producer", lambda *_: messages.Response())
    with pytest.raises(SealogError, match="expired while batch 0 was running"):
        restarted.commit(skipped)


@pytest.mark.parametrize("compression", ["none", "lz4"])
def test_batches_above_max_message_bytes_are_split_and_keep_their_order(
    compression: str, admin: Topics
) -> None:
    topic = admin.create(**{"max.message.bytes": "100000" if compression == "none" else "2000"})
    run = QueryRun(admin.options(topic=topic, **{"kafka.compression.type": compression}), "q")
    run.commit(run.run_tasks(0, [rows(range(start, start + 1_000), width=200) for start in (0, 1_000)]))
    admin.await_numbers(topic, range(2_000))
    assert [int(record.value or 0) for record in admin.snapshot(topic)] == [*range(2_000)]


def test_a_row_above_max_message_bytes_fails_the_write(admin: Topics) -> None:
    topic = admin.create(**{"max.message.bytes": "1000"})
    with pytest.raises(SealogError, match=r"too large for topic .*max\.message\.bytes"):
        save(admin.options(topic=topic), pa.concat_batches([rows([1]), rows([2], width=2_000), rows([3])]))
    save(admin.options(topic=topic), rows([4]))
    admin.await_numbers(topic, [4])


@pytest.mark.parametrize(
    ("column", "value", "message"),
    [
        ("partition", pa.scalar(3), "names partition 3"),
        ("partition", pa.scalar(-1), "names partition -1"),
        ("headers", pa.scalar([{"key": None, "value": b""}], HEADERS_TYPE), "header without a key"),
    ],
)
def test_an_invalid_row_fails_the_write(
    column: str, value: pa.Scalar, message: str, admin: Topics, topic: str
) -> None:
    with pytest.raises(SealogError, match=message):
        save(admin.options(topic=topic), rows([1], **{column: value}))


def test_one_task_looks_up_new_topics_while_a_request_is_in_flight(admin: Topics) -> None:
    names = [admin.create(3) for _ in range(3)]

    def batches() -> Iterator[pa.RecordBatch]:
        for start, name in itertools.product((0, 50), names):
            yield rows(range(start, start + 50), topic=name)

    run = QueryRun(admin.options(), names[0])
    run.commit(run.run_tasks(0, batches()))
    for name in names:
        admin.await_numbers(name, range(100))


def test_the_last_batch_is_skipped_after_the_restore_of_its_cluster(tmp_path: Path) -> None:
    def sealog(broker: SealogProcess, *args: str) -> None:
        result = CliRunner().invoke(main, [*args, "--bootstrap-server", broker.address])
        assert result.exit_code == 0, result.output

    def write(admin: Topics, batch_id: int, number: int) -> None:
        tasks = (rows([number + index], topic=name) for index, name in enumerate(names))
        QueryRun(admin.options(), "q").write(batch_id, *tasks)

    names, settings = ["a", "b", "c", "d"], {"remote_storage.url": str(tmp_path / "store")}
    with SealogProcess(tmp_path / "old", settings=settings) as old, Topics(old.address) as admin:
        write(admin, 0, 10)
        sealog(old, "backup", "create")
    with SealogProcess(tmp_path / "new", settings=settings) as new, Topics(new.address) as admin:
        sealog(new, "restore", "--yes")
        with pytest.raises(BatchConflictError, match="it had different rows"):
            write(admin, 0, 11)
        for batch_id, number in (0, 10), (1, 20), (1, 20):
            write(admin, batch_id, number)
        for index, name in enumerate(names):
            admin.await_numbers(name, [10 + index, 20 + index])
