"""DeleteRecords and OffsetForLeaderEpoch.

The log start moves only once the move is durable, and never moves back. Transactions continue above it.
"""

from __future__ import annotations

import pytest

from tests.support.sim.admin import change, delete_records, delete_topic, grow, run_iterations, send
from tests.support.sim.node import SimClient, SimNode
from tests.support.sim.producer import Producer, create_topic, fetch_fields, fetch_one, list_offset, read_all
from wire.apis import ApiKey
from wire.errors import ErrorCode

HIGH_WATERMARK = -1


def world_with_records(count: int = 10, **config: object) -> SimNode:
    world = SimNode(**config)  # type: ignore[arg-type]
    client = world.client()
    create_topic(client, "t", 2)
    for number in range(count):
        send(client, "t", {0: [b"%d" % number]})
    return world


def delete_fields(offset: int) -> dict[str, object]:
    partitions = ({"partition_index": 0, "offset": offset},)
    return {"topics": ({"name": "t", "partitions": partitions},), "timeout": 30_000}


@pytest.mark.parametrize("version", [0, 1, 2])
def test_records_below_the_log_start_stay_deleted(version: int) -> None:
    world = world_with_records()
    client = world.client()
    assert delete_records(client, "t", {0: 4}, version) == {0: (ErrorCode.none, 4)}
    for ending in ("", "kill", "cut_power", "restart"):
        if ending:
            getattr(world, ending)()
        client = world.client()
        assert list_offset(client, "t", at=-2) == 4
        assert list_offset(client, "t") == 10
        assert fetch_one(client, "t", 3).error_code is ErrorCode.offset_out_of_range
        found = fetch_one(client, "t", 4)
        assert (found.error_code, found.log_start_offset) == (ErrorCode.none, 4)
        assert read_all(client, "t")[0] == [b"%d" % number for number in range(4, 10)]
        assert send(client, "t", {1: [b"x"]})[1].log_start_offset == 0


def test_minus_one_means_the_high_watermark() -> None:
    world = world_with_records()
    client = world.client()
    assert delete_records(client, "t", {0: HIGH_WATERMARK}) == {0: (ErrorCode.none, 10)}
    assert read_all(client, "t") == ([], 10)
    assert send(client, "t", {0: [b"next"]})[0].base_offset == 10
    world.cut_power()
    assert read_all(world.client(), "t") == ([b"next"], 11)


def test_a_log_start_never_moves_back() -> None:
    world = world_with_records()
    client = world.client()
    delete_records(client, "t", {0: 7})
    assert delete_records(client, "t", {0: 3}) == {0: (ErrorCode.none, 7)}
    world.kill()
    assert list_offset(world.client(), "t", at=-2) == 7


def test_each_partition_gets_its_own_result() -> None:
    world = world_with_records()
    client = world.client()
    found = delete_records(client, "t", {0: 11, 1: 0, 2: 0, -1: 0})
    assert found == {
        0: (ErrorCode.offset_out_of_range, -1),
        1: (ErrorCode.none, 0),
        2: (ErrorCode.unknown_topic_or_partition, -1),
        -1: (ErrorCode.unknown_topic_or_partition, -1),
    }
    assert delete_records(client, "t", {0: -2}) == {0: (ErrorCode.offset_out_of_range, -1)}
    assert delete_records(client, "absent", {0: 0}) == {0: (ErrorCode.unknown_topic_or_partition, -1)}
    assert list_offset(client, "t", at=-2) == 0


def test_acknowledged_records_are_flushed_before_they_are_deleted() -> None:
    """Otherwise a crash could roll them back, and their offsets would be assigned again."""
    world = SimNode(flush_linger_ms=60_000)
    client = world.client()
    create_topic(client, "t")
    producer = Producer(client, "p")
    producer.init()
    producer.send("t", {0: [b"unflushed"]})
    assert delete_records(client, "t", {0: 2}) == {0: (ErrorCode.offset_out_of_range, -1)}
    assert delete_records(client, "t", {0: HIGH_WATERMARK}) == {0: (ErrorCode.none, 1)}
    world.cut_power(keep="none")
    assert world.node.topics.get("t").partitions[0].end_offset == 1


def test_a_compacted_topic_keeps_its_records() -> None:
    """POLICY_VIOLATION, as in Kafka, unless the policy says delete as well."""
    world = SimNode()
    client = world.client()
    create_topic(client, "t")
    send(client, "t", {0: [b"x"]})
    assert change(client, 2, "t", [("cleanup.policy", 0, "compact")])[0] is ErrorCode.none
    assert send(client, "t", {0: [b"x"]})[0].error_code is ErrorCode.invalid_record, "it has no key"
    assert delete_records(client, "t", {0: 1}) == {0: (ErrorCode.policy_violation, -1)}
    assert change(client, 2, "t", [("cleanup.policy", 2, "delete")])[0] is ErrorCode.none
    assert delete_records(client, "t", {0: 1}) == {0: (ErrorCode.none, 1)}


@pytest.mark.parametrize("keep", ["none", "prefix", "all"])
def test_acknowledged_deletion_survives_a_power_cut_at_any_moment(keep: str) -> None:
    answered = 0
    for turns in range(12):
        world = world_with_records(4, flush_linger_ms=60_000)
        client = world.client()
        number = client.send(ApiKey.DELETE_RECORDS, 2, **delete_fields(3))
        run_iterations(world, turns)
        done = number in client.answers
        answered += done
        world.cut_power(keep=keep)
        start = list_offset(world.client(), "t", at=-2)
        assert start == 3 if done else start in (0, 3)
        assert list_offset(world.client(), "t") == 4
    assert 0 < answered < 12


def test_waiting_fetch_fails_when_its_offset_is_deleted() -> None:
    """The fetch waits at a valid offset, because it asks for more bytes than the log has."""
    world = world_with_records()
    reader = world.client()
    fields = fetch_fields("t", 2, max_wait_ms=30_000)
    fields["min_bytes"] = 1 << 20
    number = reader.send(ApiKey.FETCH, 11, **fields)
    world.scheduler.advance(100)
    assert number not in reader.answers
    delete_records(world.client(), "t", {0: 5})
    world.scheduler.advance(100)
    assert reader.answers[number].responses[0].partitions[0].error_code is ErrorCode.offset_out_of_range


def test_recreated_topic_starts_at_offset_zero() -> None:
    world = world_with_records()
    client = world.client()
    delete_records(client, "t", {0: 5})
    assert delete_topic(client, "t") is ErrorCode.none
    create_topic(client, "t", 2)
    for ending in ("", "kill"):
        if ending:
            getattr(world, ending)()
        assert list_offset(world.client(), "t", at=-2) == 0


def test_added_range_has_its_own_log_starts() -> None:
    world = world_with_records()
    client = world.client()
    grow(client, "t", 4)
    send(client, "t", {3: [b"a"]})
    send(client, "t", {3: [b"b"]})
    assert delete_records(client, "t", {3: 1, 0: 2}) == {
        3: (ErrorCode.none, 1),
        0: (ErrorCode.none, 2),
    }
    world.cut_power()
    assert read_all(world.client(), "t", 3)[0] == [b"b"]
    assert list_offset(world.client(), "t", at=-2) == 2


class TestTransactions:
    def aborted(self, client: SimClient, name: str, value: bytes) -> None:
        producer = Producer(client, name)
        producer.init()
        producer.send("t", {0: [value]})
        assert producer.end(commit=False) is ErrorCode.none

    def test_aborted_ranges_below_the_log_start_are_dropped_for_good(self) -> None:
        world = world_with_records(1)
        client = world.client()
        for number in range(5):
            self.aborted(client, f"p{number}", b"no")
            send(client, "t", {0: [b"yes-%d" % number]})
        world.scheduler.advance(2_000)
        partition = world.node.topics.get("t").partitions[0]
        assert partition.transactions.aborted_count == 5
        # 0: plain, 1: aborted, 2: plain, 3: aborted, ...
        assert delete_records(client, "t", {0: 4}) == {0: (ErrorCode.none, 4)}
        assert partition.transactions.aborted_count == 3
        expected = [b"yes-1", b"yes-2", b"yes-3", b"yes-4"]
        for ending in ("", "kill", "cut_power"):
            if ending:
                getattr(world, ending)()
            assert read_all(world.client(), "t")[0] == expected
        assert world.node.topics.get("t").partitions[0].transactions.aborted_count == 3

    def test_aborted_range_across_the_log_start_still_hides_its_records(self) -> None:
        world = world_with_records(0)
        client = world.client()
        producer = Producer(client, "p")
        producer.init()
        for number in range(4):
            producer.send("t", {0: [b"no-%d" % number]})
        assert producer.end(commit=False) is ErrorCode.none
        send(client, "t", {0: [b"yes"]})
        assert delete_records(client, "t", {0: 2}) == {0: (ErrorCode.none, 2)}
        for ending in ("", "kill", "cut_power"):
            if ending:
                getattr(world, ending)()
            assert read_all(world.client(), "t") == ([b"yes"], 5)
            world.scheduler.advance(2_000)

    @pytest.mark.parametrize("commit", [True, False])
    @pytest.mark.parametrize("ending", ["", "kill"])
    def test_open_transaction_continues_after_its_first_records_are_deleted(
        self, commit: bool, ending: str
    ) -> None:
        world = world_with_records(2)
        client = world.client()
        producer = Producer(client, "p")
        producer.init()
        producer.send("t", {0: [b"first"]})
        producer.send("t", {0: [b"second"]})
        world.scheduler.advance(100)
        assert list_offset(client, "t") == 2
        assert delete_records(client, "t", {0: 3}) == {0: (ErrorCode.none, 3)}
        assert list_offset(client, "t") == 3, "the last stable offset is not below the log start"
        if ending:
            getattr(world, ending)()
            producer.client = world.client()
        assert producer.send("t", {0: [b"third"]}) == {0: ErrorCode.none}
        assert producer.end(commit=commit) is ErrorCode.none
        world.scheduler.advance(100)  # aborted records are flushed only after the linger time
        expected = [b"second", b"third"] if commit else []
        for again in ("", "cut_power", "restart"):
            if again:
                getattr(world, again)()
            assert read_all(world.client(), "t") == (expected, 5)
            world.scheduler.advance(2_000)

    def test_transaction_can_commit_after_all_its_records_are_deleted(self) -> None:
        world = world_with_records(0)
        producer = Producer(world.client(), "p")
        producer.init()
        producer.send("t", {0: [b"gone"], 1: [b"kept"]})
        world.scheduler.advance(100)
        delete_records(world.client(), "t", {0: HIGH_WATERMARK})
        world.kill()
        producer.client = world.client()
        assert producer.end() is ErrorCode.none
        world.cut_power()
        assert read_all(world.client(), "t", 0) == ([], 1)
        assert read_all(world.client(), "t", 1) == ([b"kept"], 1)


class TestEpochs:
    @staticmethod
    def ask(
        client: SimClient, epoch: int, *, current: int = -1, version: int = 4, partition: int = 0
    ) -> tuple:
        answer = client.ask(
            ApiKey.OFFSET_FOR_LEADER_EPOCH,
            version,
            replica_id=-1,
            topics=(
                {
                    "topic": "t",
                    "partitions": (
                        {
                            "partition": partition,
                            "current_leader_epoch": current,
                            "leader_epoch": epoch,
                        },
                    ),
                },
            ),
        )
        one = answer.topics[0].partitions[0]
        return one.error_code, one.leader_epoch, one.end_offset

    @pytest.mark.parametrize("version", [2, 3, 4])
    def test_each_epoch_ends_where_the_next_begins(self, version: int) -> None:
        world = world_with_records(3)  # epoch 1
        world.kill()
        world.kill()
        send(world.client(), "t", {0: [b"x", b"y"]})  # epoch 3
        world.kill()
        client = world.client()
        answers = {epoch: self.ask(client, epoch, version=version)[1:] for epoch in range(6)}
        assert answers == {
            0: (0, 5),  # no term: a client that knows no epoch keeps its position
            1: (1, 3),
            2: (1, 3),  # has no records, so the previous epoch is returned
            3: (3, 5),
            4: (4, 5),  # the current epoch
            5: (-1, -1),
        }
        assert self.ask(client, -1)[1:] == (-1, -1)

    def test_current_epoch_ends_at_the_log_end(self) -> None:
        world = world_with_records(3)
        assert self.ask(world.client(), 1) == (ErrorCode.none, 1, 3)
        send(world.client(), "t", {0: [b"x"]})
        assert self.ask(world.client(), 1) == (ErrorCode.none, 1, 4)
        assert self.ask(world.client(), 1, partition=1) == (ErrorCode.none, 1, 0)

    def test_deleted_epochs_end_at_the_log_start(self) -> None:
        world = world_with_records(3)
        world.kill()
        send(world.client(), "t", {0: [b"x", b"y"]})
        delete_records(world.client(), "t", {0: 4})
        assert self.ask(world.client(), 1)[1:] == (1, 4)

    def test_current_leader_epoch_of_the_request_is_validated(self) -> None:
        world = world_with_records(1)
        world.kill()
        client = world.client()
        assert self.ask(client, 1, current=1)[0] is ErrorCode.fenced_leader_epoch
        assert self.ask(client, 1, current=2) == (ErrorCode.none, 1, 1)
        assert self.ask(client, 1, current=3)[0] is ErrorCode.unknown_leader_epoch
        assert self.ask(client, 1, partition=7)[0] is ErrorCode.unknown_topic_or_partition
