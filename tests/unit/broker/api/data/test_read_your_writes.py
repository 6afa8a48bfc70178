"""A request sees what was acknowledged before it, or sent before it on its connection."""

from __future__ import annotations

from typing import Any

from tests.support.raw.batches import batch
from tests.support.sim.deployment import Deployment, listed, produced, send_list_offsets, send_produce
from tests.support.sim.node import SimClient
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import COMPRESSION_ZSTD
from wire.records.encoding import Record, build_batch

LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3


class Transaction:
    """One transaction with one record in topic `t`."""

    def __init__(self, brokers: Deployment, leader: SimClient, name: str, timestamp_ms: int) -> None:
        self._coordinator = brokers.coordinator(name)
        me = self._coordinator.ask(
            ApiKey.INIT_PRODUCER_ID, 4, transactional_id=name, transaction_timeout=60_000
        )
        self._identity = {
            "transactional_id": name,
            "producer_id": me.producer_id,
            "producer_epoch": me.producer_epoch,
        }
        records = batch(
            [b"v"],
            pid=me.producer_id,
            epoch=me.producer_epoch,
            sequence=0,
            transactional=True,
            timestamp_ms=timestamp_ms,
        )
        response = leader.wait(send_produce(leader, "t", records, transactional_id=name))
        assert produced(response).error_code is ErrorCode.none

    def abort(self) -> None:
        assert (
            self._coordinator.ask(ApiKey.END_TXN, 5, **self._identity, committed=False).error_code
            is ErrorCode.none
        )


def send_delete_records(client: SimClient, offset: int) -> int:
    topics = [{"name": "t", "partitions": [{"partition_index": 0, "offset": offset}]}]
    return client.send(ApiKey.DELETE_RECORDS, 2, topics=topics, timeout=30_000)


def test_the_end_offset_covers_an_acknowledged_transactional_write(brokers: Deployment) -> None:
    brokers.add_topic("t")
    client = brokers.leader()
    now_ms = brokers.scheduler.now_ms()

    def look_up(timestamp: int) -> int:
        return listed(client.wait(send_list_offsets(client, "t", timestamp))).offset

    Transaction(brokers, client, "open", now_ms)
    assert look_up(LATEST) == 1
    Transaction(brokers, client, "aborted", now_ms).abort()
    assert look_up(LATEST) == 2
    Transaction(brokers, client, "later", now_ms + 5)
    assert look_up(now_ms + 5) == 2


def test_a_write_with_acks_1_is_covered_by_list_offsets_and_delete_records(brokers: Deployment) -> None:
    brokers.add_topic("t")
    client = brokers.leader()
    client.wait(send_produce(client, "t", batch([b"a"]), acks=1))
    assert listed(client.wait(send_list_offsets(client, "t", LATEST, committed=True))).offset == 1
    client.wait(send_produce(client, "t", batch([b"b"]), acks=1))
    assert listed(client.wait(send_delete_records(client, 2))).low_watermark == 2


def test_a_look_up_by_time_finds_an_aborted_record(brokers: Deployment) -> None:
    brokers.add_topic("t")
    start_ms = brokers.scheduler.now_ms()
    brokers.produce("t", batch([b"first"], timestamp_ms=start_ms))
    Transaction(brokers, brokers.leader(), "id", start_ms + 1_000).abort()
    brokers.produce("t", batch([b"last"], timestamp_ms=start_ms + 2_000))
    brokers.scheduler.advance(500)
    for committed in (False, True):
        assert brokers.list_offset("t", start_ms + 1_000, committed=committed).offset == 1


def test_a_look_up_by_time_searches_a_batch_too_large_for_the_event_loop(brokers: Deployment) -> None:
    brokers.add_topic("t")
    records = [Record(None, bytes(1 << 20), timestamp=timestamp) for timestamp in (10, 30, 20, 30)]
    brokers.produce("t", build_batch(records, compression=COMPRESSION_ZSTD))
    assert [brokers.list_offset("t", at).offset for at in (0, 11, 31, MAX_TIMESTAMP)] == [0, 1, -1, 1]
    client = brokers.leader()
    client.wait(send_delete_records(client, 2))
    assert [brokers.list_offset("t", at).offset for at in (0, 21, MAX_TIMESTAMP)] == [2, 3, 3]


def test_pipelined_requests_see_the_writes_before_them(brokers: Deployment) -> None:
    brokers.add_topic("t")
    client = brokers.leader()
    send_produce(client, "t", batch([b"a", b"b"]))
    end = send_list_offsets(client, "t", LATEST)
    send_produce(client, "t", batch([b"c"]))
    send_delete_records(client, 3)
    start = send_list_offsets(client, "t", EARLIEST)
    assert [listed(client.wait(one)).offset for one in (end, start)] == [2, 3]


def test_a_pipelined_fetch_sees_the_write_and_the_deletion_before_it(brokers: Deployment) -> None:
    brokers.add_topic("t")
    client = brokers.leader()
    topics = [{"topic": "t", "partitions": [{"partition": 0, "partition_max_bytes": 1 << 20}]}]
    send_produce(client, "t", batch([b"a"]))
    before = client.send(ApiKey.FETCH, 11, topics=topics)
    send_delete_records(client, 1)
    after = client.send(ApiKey.FETCH, 11, topics=topics)
    first, second = (client.wait(one).responses[0].partitions[0] for one in (before, after))
    assert first.high_watermark == 1
    assert first.records
    assert second.error_code is ErrorCode.offset_out_of_range


def test_pipelined_admin_and_offset_requests_take_effect_in_order(brokers: Deployment) -> None:
    client = brokers.coordinator("g")
    topic = {"name": "t", "num_partitions": 1, "replication_factor": -1}
    client.send(ApiKey.CREATE_TOPICS, 7, topics=[topic], timeout=30_000)
    offsets: list[Any] = [{"name": "t", "partitions": [{"partition_index": 0, "committed_offset": 5}]}]
    client.send(ApiKey.OFFSET_COMMIT, 8, group_id="g", topics=offsets)
    fetch = client.send(ApiKey.OFFSET_FETCH, 7, group_id="g", topics=None)
    assert listed(client.wait(fetch)).committed_offset == 5


def test_pipelined_produce_requests_still_share_a_flush(brokers: Deployment) -> None:
    brokers.add_topic("t")
    client = brokers.leader()
    requests = [send_produce(client, "t", batch([b"v"])) for _ in range(5)]
    client.wait(requests[-1])
    assert len({client.answered_at_ms[one] for one in requests}) == 1
