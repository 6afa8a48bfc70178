"""Produce does not trust a batch's header, on a single broker and on three nodes."""

from __future__ import annotations

import gzip
import random

import pytest

from tests.support.raw.batches import CONTROL, GZIP, batch, batch_of, record
from tests.support.sim.admin import BROKER, SET, TOPIC, change
from tests.support.sim.deployment import NODE_COUNTS, Deployment, produced, send_produce
from tests.support.sim.node import SimClient
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import BATCH_HEADER_SIZE, COMPRESSION_ZSTD, parse_header, rewrite_batch
from wire.records.compression import CODECS
from wire.records.encoding import Record, build_batch, iterate_records

LATEST, EARLIEST = -1, -2


def without_max_timestamp(honest: bytes) -> bytes:
    """As sarama up to 1.45.0 sends it."""
    return rewrite_batch(parse_header(honest), honest[BATCH_HEADER_SIZE:], attributes=0, max_timestamp=-1)


def values(brokers: Deployment, topic: str) -> list[bytes | None]:
    return [
        one.value for stored in brokers.batches(topic) for one in iterate_records(stored, verify_crc=True)
    ]


def test_a_batch_whose_body_contradicts_its_header_leaves_the_log_unchanged(brokers: Deployment) -> None:
    brokers.add_topic("t")
    three = b"".join(record(delta, None, b"v") for delta in range(3))
    for malformed in (
        batch_of(b"\xff" * 30, 1),
        batch_of(three, 1),
        batch_of(three, 4),
        batch_of(three, 2**31 - 1),
        batch_of(three, 3, attributes=GZIP),
        batch_of(record(0, None, b"v") * 3, 3),
    ):
        assert brokers.produce("t", malformed).error_code is ErrorCode.invalid_record
    assert brokers.produce("t", batch([b"good"])).base_offset == 0
    assert values(brokers, "t") == [b"good"]


def test_a_batch_with_extra_or_missing_bytes_leaves_the_log_unchanged(brokers: Deployment) -> None:
    brokers.add_topic("t")
    one = record(0, None, b"v")
    for malformed in (
        batch_of(b"", 0),
        batch_of(one, -1),
        batch_of(one + b"\0", 1),
        batch_of(one[:-1], 1),
        batch_of(one[:-1] + b"\x01", 1),  # a header count of -1
        batch_of(one[:-1] + b"\x02", 1),  # a header that is not there
        batch_of(one, 1, attributes=CONTROL),
        batch_of(one, 1, attributes=5),  # an unknown codec
        batch_of(gzip.compress(b""), 1, attributes=GZIP),
        batch_of(gzip.compress(one)[:-4], 1, attributes=GZIP),
        batch_of(gzip.compress(one) * 2, 1, attributes=GZIP),
        batch_of(gzip.compress(batch([b"nested"])), 1, attributes=GZIP),
        batch([b"v"]) + batch_of(b"\xff" * 30, 1),
    ):
        assert brokers.produce("t", malformed).error_code is not ErrorCode.none, malformed
    assert brokers.produce("t", batch([b"good"])).base_offset == 0
    assert values(brokers, "t") == [b"good"]


@pytest.mark.parametrize("nodes", NODE_COUNTS)
def test_a_missing_max_timestamp_is_computed_for_look_ups_and_retention(nodes: int) -> None:
    brokers = Deployment(nodes, segment_bytes=1 << 30, retention_check_interval_ms=500)
    brokers.add_topic("t", retention_ms=5_000, segment_ms=1_000)
    now_ms = brokers.scheduler.now_ms()
    brokers.produce("t", without_max_timestamp(batch([b"v"], timestamp_ms=now_ms)))
    assert parse_header(brokers.batches("t")[0]).max_timestamp == now_ms
    found = brokers.list_offset("t", now_ms - 1)
    assert (found.offset, found.timestamp) == (0, now_ms)
    brokers.scheduler.advance(4_000)
    assert values(brokers, "t") == [b"v"]
    brokers.scheduler.advance(3_000)
    assert brokers.list_offset("t", EARLIEST).offset == 1


def test_a_missing_max_timestamp_does_not_defeat_the_compaction_lag(brokers: Deployment) -> None:
    for topic, lag_ms in (("lagging", 60_000), ("control", 0)):
        brokers.add_topic(
            topic,
            cleanup_policy="compact",
            segment_ms=1_000,
            min_compaction_lag_ms=lag_ms,
            min_cleanable_dirty_ratio=0,
        )
    for topic in ("lagging", "control"):
        for value in (b"old", b"new"):
            honest = batch([(b"key", value)], timestamp_ms=brokers.scheduler.now_ms())
            brokers.produce(topic, without_max_timestamp(honest))
    brokers.scheduler.advance(6_000)
    assert (values(brokers, "lagging"), values(brokers, "control")) == ([b"old", b"new"], [b"new"])


def test_records_without_a_key_are_named_on_a_compacted_topic(brokers: Deployment) -> None:
    brokers.add_topic("t", cleanup_policy="compact")
    result = brokers.produce("t", batch([(None if index % 10 == 3 else b"k", b"v") for index in range(100)]))
    assert result.error_code is ErrorCode.invalid_record
    assert [error.batch_index for error in result.record_errors] == list(range(3, 100, 10))
    assert "needs a key" in result.record_errors[0].batch_index_error_message
    assert brokers.list_offset("t", LATEST).offset == 0


def test_batches_are_stored_in_the_codec_of_the_topic(brokers: Deployment) -> None:
    small, large = b"small" * 20, bytes(900_000)
    for name, codec in CODECS.items():
        brokers.add_topic(name, compression_type=name)
        brokers.produce(name, batch([small]))
        brokers.produce(name, build_batch([Record(None, large)], compression=COMPRESSION_ZSTD))
        assert [parse_header(stored).compression for stored in brokers.batches(name)] == [codec] * 2
        assert values(brokers, name) == [small, large]


def test_batches_stay_in_order_when_one_is_validated_in_a_worker(brokers: Deployment) -> None:
    brokers.add_topic("t")
    client = brokers.leader()
    large = build_batch([Record(None, bytes(3 << 20))], compression=COMPRESSION_ZSTD)
    malformed = batch_of(large[BATCH_HEADER_SIZE:], 2, attributes=COMPRESSION_ZSTD)
    requests = [send_produce(client, "t", one) for one in (large, batch([b"a"]), malformed, batch([b"b"]))]
    assert [produced(client.wait(one)).base_offset for one in requests] == [0, 1, -1, 2]


def test_a_fenced_producer_gets_the_same_error_for_a_batch_validated_in_a_worker(
    brokers: Deployment,
) -> None:
    brokers.add_topic("t")
    coordinator = brokers.coordinator("id")
    fenced, _ = (
        coordinator.ask(ApiKey.INIT_PRODUCER_ID, 4, transactional_id="id", transaction_timeout=60_000)
        for _ in range(2)
    )
    identity = {
        "producer_id": fenced.producer_id,
        "producer_epoch": fenced.producer_epoch,
        "base_sequence": 0,
    }
    for size in (1, 3 << 20):
        records = build_batch(
            [Record(None, bytes(size))], compression=COMPRESSION_ZSTD, attributes=0x10, **identity
        )
        assert (
            brokers.produce("t", records, transactional_id="id").error_code
            is ErrorCode.invalid_producer_epoch
        )


def arriving_in_pieces(client: SimClient) -> SimClient:
    """As over a socket, where the broker sees the start of a large request before its end."""
    receive = client.session.received

    def in_pieces(data: bytes) -> None:
        for start in range(0, len(data), 1 << 18):
            receive(data[start : start + (1 << 18)])

    client.session.received = in_pieces
    return client


def test_a_record_above_the_default_limit_is_stored_when_the_topic_allows_it(brokers: Deployment) -> None:
    brokers.add_topic("t", max_message_bytes=10_485_760)
    client = arriving_in_pieces(brokers.leader())
    sent = [random.Random(1).randbytes(5_000_000), b"small"]
    requests = [
        send_produce(client, "t", batch([one], pid=7, epoch=0, sequence=at)) for at, one in enumerate(sent)
    ]
    assert [produced(client.wait(one)).base_offset for one in requests] == [0, 1]
    assert values(brokers, "t") == sent


@pytest.mark.parametrize(
    ("kind", "name", "setting"), [(TOPIC, "t", "max.message.bytes"), (BROKER, "", "message.max.bytes")]
)
def test_a_raised_size_limit_applies_to_an_existing_topic(
    brokers: Deployment, kind: int, name: str, setting: str
) -> None:
    brokers.add_topic("t")
    client = arriving_in_pieces(brokers.leader())
    value = random.Random(1).randbytes(2_000_000)

    def produce() -> ErrorCode:
        return produced(client.wait(send_produce(client, "t", batch([value])))).error_code

    assert produce() is ErrorCode.message_too_large
    assert change(brokers.client(), kind, name, [(setting, SET, "3000000")])[0] is ErrorCode.none
    brokers.scheduler.advance(300)
    assert produce() is ErrorCode.none
    assert values(brokers, "t") == [value]


def test_a_later_batch_does_not_overtake_one_that_must_be_retried(brokers: Deployment) -> None:
    brokers.add_topic("t")
    client = brokers.leader()
    first, second = (batch([b"%d" % at], pid=7, epoch=0, sequence=at) for at in range(2))
    damaged = first[:-1] + b"\xff"
    results = [produced(client.wait(send_produce(client, "t", one))) for one in (damaged, second)]
    assert results[0].error_code is ErrorCode.corrupt_message
    assert results[1].error_code in (ErrorCode.out_of_order_sequence_number, ErrorCode.not_enough_replicas)
    for one in (first, second):
        client.wait(send_produce(client, "t", one))
    assert values(brokers, "t") == [b"0", b"1"]


def test_a_batch_whose_retry_has_failed_for_good_holds_back_no_later_batch() -> None:
    brokers = Deployment(1)
    brokers.add_topic("t")
    client = brokers.leader()
    first, second = (batch([b"%d" % at], pid=7, epoch=0, sequence=at) for at in range(2))
    retry = batch([b"0"], pid=7, epoch=0, sequence=0, transactional=True)
    sent = first[:-1] + b"\xff", retry, second
    assert [produced(client.wait(send_produce(client, "t", one))).error_code for one in sent] == [
        ErrorCode.corrupt_message,
        ErrorCode.transactional_id_authorization_failed,
        ErrorCode.none,
    ]
