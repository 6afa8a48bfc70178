"""Requests that claim another producer's identity, or that would make a transaction cost without bound."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from broker.coordinator import journal
from tests.support.sim.admin import delete_topic
from tests.support.sim.node import SimNode, batch
from tests.support.sim.producer import Producer, create_topic, produce_fields, read_all
from tests.support.sim.transactions import Caller
from txn.coordinator import admission
from txn.coordinator.admission import Admission
from txn.coordinator.coordinator import Coordinator
from txn.core.identities import MAX_NAME_BYTES, Identities
from txn.store import Options
from wire.apis import ApiKey
from wire.errors import ErrorCode

OK = ErrorCode.none
MAPPING = ErrorCode.invalid_producer_id_mapping

both_protocols = pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])


def started(*, v2: bool = True, partitions: int = 1) -> tuple[SimNode, Producer]:
    world = SimNode()
    client = world.client()
    create_topic(client, "t", partitions)
    producer = Producer(client, "x", v2=v2)
    assert producer.init() is OK
    return world, producer


@both_protocols
@pytest.mark.parametrize(
    ("name", "error"), [(None, ErrorCode.transactional_id_authorization_failed), ("other", MAPPING)]
)
def test_write_to_a_joined_partition_must_name_the_transactional_id(
    v2: bool, name: str | None, error: ErrorCode
) -> None:
    _, producer = started(v2=v2)
    assert producer.send("t", {0: [b"own"]}) == {0: OK}
    assert Caller.of(producer).but(name=name).produce(12 if v2 else 11, b"foreign", sequence=1) is error
    assert producer.end() is OK
    assert read_all(producer.client, "t")[0] == [b"own"]


@both_protocols
def test_offsets_of_a_joined_group_must_name_the_transactional_id(v2: bool) -> None:
    world, producer = started(v2=v2)
    assert producer.commit_offsets("g", {("t", 0): 1}) is OK
    assert Caller.of(producer).but(name="other").commit_offset(5 if v2 else 3, 7) is MAPPING
    assert producer.end() is OK
    committed = world.offsets_of("g").committed("g", "t", 0)
    assert committed is not None
    assert committed.offset == 1


@pytest.mark.parametrize(
    ("name", "joins"), [("x", 1), ("x" * (MAX_NAME_BYTES + 1), 0)], ids=["valid", "long"]
)
def test_made_up_producers_cause_at_most_one_join_per_range(name: str, joins: int) -> None:
    _, producer = started(partitions=20)
    records = {
        index: batch(b"v", producer_id=1_000 + index, epoch=0, sequence=0, transactional=True)
        for index in range(20)
    }
    with patch.object(Admission, "on_join", autospec=True, side_effect=Admission.on_join) as on_join:
        answer = producer.client.ask(
            ApiKey.PRODUCE, 12, **produce_fields("t", records, transactional_id=name)
        )
    assert {one.error_code for one in answer.responses[0].partition_responses} == {MAPPING}
    assert on_join.call_count == joins


@pytest.mark.parametrize(
    ("name", "group", "error"),
    [("x" * 30_000, "g", MAPPING), ("x", "g" * 30_000, ErrorCode.invalid_commit_offset_size)],
    ids=["transactional id", "group id"],
)
def test_oversized_name_in_an_offset_commit_causes_no_join(name: str, group: str, error: ErrorCode) -> None:
    _, producer = started()
    with patch.object(Admission, "on_join") as on_join:
        assert Caller.of(producer).but(name=name).commit_offset(5, group=group) is error
    on_join.assert_not_called()


@both_protocols
def test_names_cannot_outgrow_the_record_of_a_transaction(v2: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    assert Options().max_value_bytes > admission.MAX_NAMES_BYTES
    monkeypatch.setattr(admission, "MAX_NAMES_BYTES", 3_500)
    world, producer = started(v2=v2)
    create_topic(producer.client, "u" * 249, 2)

    def add(number: int) -> ErrorCode:
        return producer.commit_offsets(f"{number}" * 1_000, {("t", 0): 1})

    assert [add(number) for number in (1, 2, 3, 4, 1)] == [OK, OK, OK, ErrorCode.policy_violation, OK]
    world.kill()
    producer.client = world.client()
    assert add(4) is ErrorCode.policy_violation
    if v2:
        assert set(producer.send("u" * 249, {0: [b"a"], 1: [b"b"]}).values()) == {ErrorCode.policy_violation}
    else:
        assert producer.add("u" * 249, [0, 1]) is ErrorCode.policy_violation
    assert producer.send("t", {0: [b"a"]}) == {0: OK}
    assert producer.end() is OK


def test_refused_first_request_begins_no_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_NAMES_BYTES", 100)
    world, producer = started(v2=False)
    assert Caller.of(producer).add_offsets(3, "g" * 100) is ErrorCode.policy_violation
    assert world.coordinator_of("x").table.by_key == {}


def test_shard_loads_if_the_aborts_after_a_power_cut_exceed_one_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal, "RECORD_BYTES", 10_000)
    world, _ = started()
    names = [f"one-shard#{number}".ljust(MAX_NAME_BYTES, "x") for number in range(10)]
    for name in names:
        producer = Producer(world.client(), name)
        assert producer.init() is OK
        assert producer.send("t", {0: [b"lost"]}) == {0: OK}
    world.scheduler.advance(1_000)
    world.cut_power()
    producer = Producer(world.client(), names[0])
    assert producer.init() is OK
    assert producer.send("t", {0: [b"next"]}) == {0: OK}
    assert producer.end() is OK
    assert read_all(world.client(), "t")[0] == [b"next"]


def test_offset_commit_for_a_group_id_that_cannot_be_stored_gets_an_error() -> None:
    topics = ({"name": "t", "partitions": ({"partition_index": 0, "committed_offset": 5},)},)
    answer = started()[1].client.ask(ApiKey.OFFSET_COMMIT, 8, group_id="g" * 5_000, topics=topics)
    assert answer.topics[0].partitions[0].error_code is ErrorCode.invalid_commit_offset_size


def test_deleting_a_topic_visits_the_transactional_ids_once_and_not_per_partition() -> None:
    world, producer = started(partitions=50)
    assert producer.send("t", {0: [b"a"]}) == {0: OK}
    forget = Coordinator.forget_topic
    with patch.object(Coordinator, "forget_topic", autospec=True, side_effect=forget) as visits:
        assert delete_topic(producer.client, "t") is OK
    assert visits.call_count == 1
    assert [one.partitions for one in world.coordinator_of("x").table] == [{}]


def test_deleting_a_topic_does_not_visit_idle_transactional_ids() -> None:
    """A node may have a million, and one request may delete thousands of topics."""
    _, producer = started()
    with patch.object(Identities, "__iter__", autospec=True, side_effect=Identities.__iter__) as visits:
        assert delete_topic(producer.client, "t") is OK
    assert not visits.called
