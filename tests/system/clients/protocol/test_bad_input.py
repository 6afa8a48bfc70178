"""On any input, the broker responds or closes that one connection, keeps serving others, and bounds its memory."""

import random
import socket
import struct
from collections.abc import Callable, Iterator

import pytest
from kio.schema.errors import ErrorCode

from tests.support.raw.batches import (
    CONTROL,
    TIMESTAMP_MS,
    batch,
    batch_of,
    old_message_set,
    parse,
    record,
    zip_bomb,
)
from tests.support.raw.kafka import ConnectionClosed, RawKafka, api_key, encode_request
from tests.support.raw.transactions import RawTransactions
from tests.system.clients.fixtures import Broker
from tests.system.clients.scenario_tools import eventually

TopicFactory = Callable[..., str]
MIB = 1 << 20
GROWTH_LIMIT_BYTES = 96 * MIB
BOMB_MIB = 256


@pytest.fixture(scope="module")
def broker(single_broker: Broker) -> Broker:
    """These tests watch the sockets and the memory of one process."""
    return single_broker


@pytest.fixture(scope="module")
def first_rss(broker: Broker) -> int | None:
    return broker.rss_bytes()


@pytest.fixture(autouse=True)
def still_well(broker: Broker, first_rss: int | None, topic: TopicFactory) -> Iterator[None]:
    """After every test, check that a new connection can write and read, and that memory use is within bounds."""
    yield
    name = topic()
    with RawKafka(broker.bootstrap) as raw:
        assert raw.produce(name, {0: batch([b"well"])})[0].error_code is ErrorCode.none
        assert next(parse(raw.fetch(name, 0, 0).records)).values == [b"well"]
    rss = broker.rss_bytes()
    if rss is not None and first_rss is not None:
        assert rss - first_rss < GROWTH_LIMIT_BYTES, f"grew by {(rss - first_rss) // MIB} MiB"


def frame(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data


def header(key: int, version: int, correlation_id: int = 1) -> bytes:
    return struct.pack(">hhih", key, version, correlation_id, 3) + b"raw"


HANGS_UP = {
    "a negative length": struct.pack(">i", -5) + b"xxxxx",
    "a length of 2 GiB": struct.pack(">i", 0x7FFFFFFF) + bytes(1000),
    "an HTTP request": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "an unknown api key": frame(header(999, 0)),
    "a negative api key": frame(header(-1, 0)),
    "a version from the future": frame(header(3, 99) + b"\x00"),
    "a negative version": frame(header(3, -1)),
    "an empty frame": frame(b""),
    "a header cut short": frame(header(3, 9)[:7]),
    "a client id longer than its frame": frame(struct.pack(">hhih", 3, 9, 1, 3000) + b"raw"),
    "a body cut short": frame(encode_request("metadata", 9, 1, "raw", {"topics": [{"name": "abc"}]})[:-6]),
    "an array of 2 billion": frame(header(3, 4) + struct.pack(">i", 0x7FFFFFFF)),
    "a string longer than its frame": frame(header(3, 4) + struct.pack(">ih", 1, 30_000) + b"abc"),
    "records longer than their frame": frame(
        header(0, 3) + struct.pack(">hhiih", -1, -1, 1000, 1, 1) + b"t" + struct.pack(">iii", 1, 0, MIB)
    ),
}


@pytest.mark.parametrize("data", HANGS_UP.values(), ids=HANGS_UP.keys())
def test_the_broker_closes_the_connection(broker: Broker, data: bytes) -> None:
    with RawKafka(broker.bootstrap, timeout_s=20) as raw:
        raw.send_bytes(data)
        assert raw.is_closed_by_peer()


def test_others_are_not_disturbed(broker: Broker, raw: RawKafka, topic: TopicFactory) -> None:
    name = topic()
    for number, data in enumerate(HANGS_UP.values()):
        with RawKafka(broker.bootstrap) as bad:
            bad.send_bytes(data)
            response = raw.produce(name, {0: batch([b"%d" % number])})[0]
            assert (response.error_code, response.base_offset) == (ErrorCode.none, number)


@pytest.mark.parametrize("seed", range(8))
def test_random_bytes(broker: Broker, seed: int) -> None:
    """The broker reads the first bytes as a length, and then either waits for more or closes the connection."""
    source = random.Random(seed)
    with RawKafka(broker.bootstrap) as raw:
        for _ in range(20):
            try:
                raw.send_bytes(source.randbytes(source.choice([3, 100, 70_000])))
            except ConnectionClosed:
                break


@pytest.mark.parametrize("seed", range(4))
def test_random_bodies_behind_good_headers(broker: Broker, seed: int) -> None:
    """Each request gets a response or a closed connection, and none crashes the broker."""
    source = random.Random(seed)
    apis = ("produce", "fetch", "list_offsets", "metadata", "offset_commit", "offset_fetch", "join_group")
    apis += ("init_producer_id", "add_partitions_to_txn", "end_txn", "txn_offset_commit", "create_topics")
    for api in apis:
        for version in (1, 3, 5):
            with RawKafka(broker.bootstrap, timeout_s=20) as raw:
                raw.send_frame(header(api_key(api), version) + source.randbytes(source.choice([0, 5, 200])))
                # A broker may treat this as an incomplete request, so do not wait for a response.


def test_unknown_versions_of_api_versions_are_answered_in_version_0(raw: RawKafka) -> None:
    """Clients start with their newest version. The response may list only key 18, or franz-go misreads it."""
    raw.send_frame(header(18, 77, correlation_id=5) + b"\x00\x04abc\x041.0\x00")
    answer = raw.read_frame()
    correlation_id, error, count = struct.unpack_from(">ihi", answer)
    keys = [struct.unpack_from(">hhh", answer, 10 + 6 * index) for index in range(count)]
    assert (correlation_id, error) == (5, ErrorCode.unsupported_version)
    assert [key for key, _, _ in keys] == [18]
    # The connection stays usable with a supported version.
    response = raw.call("api_versions", 3, client_software_name="raw", client_software_version="1")
    assert response.error_code == 0


def test_a_frame_cut_off_by_a_close(broker: Broker) -> None:
    request = frame(encode_request("metadata", 9, 1, "raw", {"topics": None}))
    for size in (1, 3, 4, 10, len(request) - 1):
        with RawKafka(broker.bootstrap) as raw:
            raw.send_bytes(request[:size])


def test_a_frame_in_single_bytes(broker: Broker) -> None:
    request = frame(encode_request("metadata", 9, 1, "raw", {"topics": None}))
    with RawKafka(broker.bootstrap) as raw:
        for byte in request:
            raw.send_bytes(bytes([byte]))
        assert len(raw.read_frame()) > 20


def test_half_open_connections(broker: Broker) -> None:
    """200 peers connect, send part of a request, and go silent."""
    opened = [RawKafka(broker.bootstrap) for _ in range(200)]
    for number, each in enumerate(opened):
        each.send_bytes((struct.pack(">i", 100_000) + bytes(5000))[: (number % 5) * 1000])
    with RawKafka(broker.bootstrap) as raw:
        for _ in range(20):
            assert raw.call("metadata", 9, topics=[]).brokers
    for each in opened:
        # An abortive close: the broker gets a reset instead of an end of stream.
        each.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        each.close()


def test_announced_sizes_are_not_reserved(
    broker: Broker, first_rss: int | None, sealog_only: Callable[[str], None]
) -> None:
    sealog_only("Apache Kafka allocates the announced size, and with 512 MiB of heap never recovers")
    opened = [RawKafka(broker.bootstrap) for _ in range(30)]
    for each in opened:
        each.send_bytes(struct.pack(">i", 60 * MIB) + bytes(100))
    with RawKafka(broker.bootstrap) as raw:
        assert raw.call("metadata", 9, topics=[]).brokers
    rss = broker.rss_bytes()
    for each in opened:
        each.close()
    if rss is not None and first_rss is not None:
        assert rss - first_rss < GROWTH_LIMIT_BYTES


def flipped(data: bytes, position: int) -> bytes:
    return data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]


GOOD = batch([b"one", b"two"])
CORRUPT = {ErrorCode.corrupt_message}
INVALID = {ErrorCode.invalid_record}
# Apache Kafka returns INVALID_RECORD for these, although UNSUPPORTED_FOR_MESSAGE_FORMAT is more precise.
OLD_FORMAT = {ErrorCode.invalid_record, ErrorCode.unsupported_for_message_format}
REFUSED = {
    "a value with a flipped bit": (flipped(GOOD, len(GOOD) - 3), CORRUPT),
    "a checksum with a flipped bit": (flipped(GOOD, 18), CORRUPT),
    "message format 0": (old_message_set(0), OLD_FORMAT),
    "message format 1": (old_message_set(1), OLD_FORMAT),
    "two batches": (GOOD + GOOD, INVALID),
    "a control batch": (
        batch_of(record(0, bytes(4), bytes(6)), 1, pid=1, epoch=0, sequence=0, attributes=CONTROL),
        INVALID,
    ),
    "a batch larger than the topic takes": (batch([bytes(2 * MIB)]), {ErrorCode.message_too_large}),
}


@pytest.mark.parametrize(("data", "errors"), REFUSED.values(), ids=REFUSED.keys())
@pytest.mark.parametrize("version", [3, 9, 12])
def test_a_bad_batch_is_refused(
    raw: RawKafka, topic: TopicFactory, data: bytes, errors: set[ErrorCode], version: int
) -> None:
    name = topic()
    assert raw.produce(name, {0: GOOD}, version=version)[0].error_code is ErrorCode.none
    assert raw.produce(name, {0: data}, version=version)[0].error_code in errors
    after = raw.produce(name, {0: GOOD}, version=version)[0]
    assert (after.error_code, after.base_offset) == (ErrorCode.none, 2)
    assert [each.values for each in parse(raw.fetch(name, 0, 0).records)] == [[b"one", b"two"]] * 2


CUT = {
    "half a batch": GOOD[: len(GOOD) // 2],
    "a length beyond its end": GOOD[:8] + struct.pack(">i", 10_000) + GOOD[12:],
    "a length of zero": GOOD[:8] + struct.pack(">i", 0) + GOOD[12:],
    "fewer bytes than a header": GOOD[:20],
    "no batch": b"",
}


@pytest.mark.parametrize("data", CUT.values(), ids=CUT.keys())
def test_a_truncated_batch_is_refused(raw: RawKafka, topic: TopicFactory, data: bytes) -> None:
    name = topic()
    response = raw.produce(name, {0: data}, version=9)[0]
    assert response.error_code in (ErrorCode.corrupt_message, ErrorCode.invalid_record)
    assert raw.list_offset(name, 0, -1) == 0


def test_one_bad_partition_leaves_the_others(raw: RawKafka, topic: TopicFactory) -> None:
    name = topic(partitions=3)
    responses = raw.produce(name, {0: GOOD, 1: flipped(GOOD, 70), 2: GOOD, 9: GOOD}, version=9)
    assert {index: each.error_code for index, each in responses.items()} == {
        0: ErrorCode.none,
        1: ErrorCode.corrupt_message,
        2: ErrorCode.none,
        9: ErrorCode.unknown_topic_or_partition,
    }


def test_bad_acks(raw: RawKafka, topic: TopicFactory) -> None:
    response = raw.produce(topic(), {0: GOOD}, version=9, acks=7)[0]
    assert response.error_code is ErrorCode.invalid_required_acks


def test_a_zip_bomb_is_rejected(
    raw: RawKafka, topic: TopicFactory, sealog_only: Callable[[str], None]
) -> None:
    sealog_only("decompression is limited to 128 MiB")
    name = topic()
    bomb = zip_bomb(BOMB_MIB)
    assert len(bomb) < MIB
    assert raw.produce(name, {0: bomb})[0].error_code is ErrorCode.message_too_large
    assert raw.list_offset(name, 0, -1) == 0


def test_a_highly_compressed_batch_is_stored_as_it_came_and_searched(
    raw: RawKafka, topic: TopicFactory
) -> None:
    name = topic()
    packed = zip_bomb(100)
    assert raw.produce(name, {0: packed})[0].error_code is ErrorCode.none
    assert next(parse(raw.fetch(name, 0, 0).records)).data[16:] == packed[16:]
    assert raw.list_offset(name, 0, TIMESTAMP_MS) == 0


def test_writes_with_acks_0_are_not_lost_when_the_producer_closes_at_once(
    broker: Broker, raw: RawKafka, topic: TopicFactory
) -> None:
    """The first is validated in a worker thread, and the rest take many event-loop iterations."""
    name = topic()
    frames = []
    for records in (zip_bomb(4), *[GOOD] * 500):
        data = [{"name": name, "partition_data": [{"index": 0, "records": records}]}]
        frame = encode_request("produce", 9, 1, "raw", {"acks": 0, "timeout": 1000, "topic_data": data})
        frames.append(struct.pack(">i", len(frame)) + frame)
    with RawKafka(broker.bootstrap) as producer:
        producer.send_bytes(b"".join(frames))
    expected = 1 + 500 * next(parse(GOOD)).count
    eventually(lambda: raw.list_offset(name, 0, -1) == expected, "all writes")


def test_a_producer_id_that_the_broker_never_issued(raw: RawKafka, topic: TopicFactory) -> None:
    """A client invents a producer id and writes to a transaction that was never started."""
    name = topic()
    assert raw.init_producer("somebody").error_code is ErrorCode.none
    transactional = batch([b"x"], pid=1 << 40, epoch=0, sequence=0, transactional=True)
    response = raw.produce(name, {0: transactional}, transactional_id="nobody")[0]
    assert response.error_code is ErrorCode.invalid_producer_id_mapping
    assert raw.list_offset(name, 0, -1) == 0


def test_transactional_batches_never_land_outside_a_transaction(
    raw: RawKafka, topic: TopicFactory, unique: Callable[[str], str]
) -> None:
    name = topic()
    producer = RawTransactions(raw, unique("tx"))
    for version in (3, 9, 11):
        response = producer.produce(name, [b"x"], version=version)
        assert response.error_code is not ErrorCode.none
    assert raw.list_offset(name, 0, -1) == 0
    assert raw.list_offset(name, 0, -1, committed=True) == 0
