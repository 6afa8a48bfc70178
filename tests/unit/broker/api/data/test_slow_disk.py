"""A range that waits for the device never makes the event loop wait, and acknowledges nothing that is not written."""

from __future__ import annotations

import errno

import pytest

from tests.support.sim.deployment import Deployment, produced, send_produce
from tests.support.sim.node import batch
from tests.support.sim.producer import Producer, fetch_fields, produce_fields
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import parse_header

DELAY_MS = 150
VALUE = b"x" * 20_000


def places(brokers: Deployment, topic: str):
    """Return (disk, directory of the topic's log) by node."""
    return {
        node: (brokers.disk(node), brokers.partitions(node, topic)[0].log.directory) for node in brokers.nodes
    }


def slow_down_writes(where):
    for disk, directory in where:
        disk.write_delay_ms = lambda path, directory=directory: DELAY_MS * path.startswith(directory)


def evict(where):
    for disk, directory in where:
        disk.evict(directory)
        disk.load_delay_ms = DELAY_MS


def waits(brokers):
    return [wait for disk, _ in places(brokers, "slow").values() for wait in disk.waits]


def commit_ms(brokers):
    """Return how long a transaction on the other topic takes."""
    producer = Producer(brokers.leader(0, "other"), "bystander")
    assert producer.init() is ErrorCode.none
    began_ms = brokers.scheduler.now_ms()
    assert producer.send("other", {0: [b"x"]}) == {0: ErrorCode.none}
    assert producer.end() is ErrorCode.none
    return brokers.scheduler.now_ms() - began_ms


@pytest.fixture(autouse=True)
def topics(brokers):
    for topic in ("slow", "other"):
        brokers.add_topic(topic)


@pytest.mark.parametrize("acks", [1, -1])
def test_a_slow_write_delays_only_its_own_response(brokers, acks):
    slow_down_writes(places(brokers, "slow").values())
    client = brokers.leader(0, "slow")
    request = send_produce(client, "slow", batch(VALUE), acks=acks)
    assert commit_ms(brokers) < DELAY_MS / 2
    assert request not in client.answers
    assert produced(client.wait(request)).error_code is ErrorCode.none
    on_disk = [
        any(VALUE in disk.content(f"{directory}/{name}") for name in disk.list(directory))
        for disk, directory in places(brokers, "slow").values()
    ]
    assert any(on_disk)
    brokers.scheduler.advance(5 * DELAY_MS)
    assert len(brokers.batches("slow")) == 1
    assert waits(brokers) == []


@pytest.mark.parametrize("slow", ["leader", "followers"])
def test_a_transactional_write_is_acknowledged_only_when_it_would_survive_a_crash(brokers, slow):
    where = places(brokers, "slow")
    leader = brokers.leaders("slow")[0]
    slowed = [one for node, one in where.items() if len(where) == 1 or (node == leader) == (slow == "leader")]
    producer = Producer(brokers.coordinator("p"), "p")
    assert producer.init() is ErrorCode.none
    slow_down_writes(slowed)
    producer.client = brokers.leader(0, "slow")
    assert producer.send("slow", {0: [VALUE]}) == {0: ErrorCode.none}
    assert any(
        VALUE in disk.content(f"{directory}/{name}")
        for disk, directory in slowed
        for name in disk.list(directory)
    )
    producer.client = brokers.coordinator("p")
    assert producer.end() is ErrorCode.none
    assert waits(brokers) == []


def test_a_retry_of_a_batch_that_is_being_written_waits_too(brokers):
    slow_down_writes(places(brokers, "slow").values())
    clients = [brokers.leader(0, "slow") for _ in range(2)]
    requests = []
    for client in clients:
        requests.append(
            send_produce(client, "slow", batch(VALUE, producer_id=7, epoch=0, sequence=0), acks=1)
        )
        brokers.scheduler.advance(DELAY_MS / 4)
    assert not clients[1].answers
    assert [
        produced(client.wait(one)).base_offset for client, one in zip(clients, requests, strict=True)
    ] == [
        0,
        0,
    ]


def test_a_write_that_fails_in_the_background_is_not_acknowledged(brokers):
    where = places(brokers, "slow").values()
    slow_down_writes(where)
    for disk, directory in where:
        disk.fail("write", directory, error=errno.EIO)
    client = brokers.leader(0, "slow")
    request = send_produce(client, "slow", batch(VALUE), acks=1)
    assert produced(client.wait(request)).error_code is not ErrorCode.none


def fill(brokers, count=6):
    for number in range(count):
        assert brokers.produce("slow", batch(VALUE, timestamp=1_000 + number)).error_code is ErrorCode.none
    brokers.scheduler.advance(200)


def test_a_cold_fetch_delays_only_its_own_response(brokers):
    fill(brokers)
    evict(places(brokers, "slow").values())
    client = brokers.leader(0, "slow")
    request = client.send(ApiKey.FETCH, 11, **fetch_fields("slow", 0, max_bytes=50_000))
    assert commit_ms(brokers) < DELAY_MS / 2
    assert request not in client.answers
    assert client.wait(request).responses[0].partitions[0].records.count(VALUE) == 2
    assert [parse_header(one).base_offset for one in brokers.batches("slow")] == list(range(6))
    assert waits(brokers) == []


@pytest.mark.parametrize(("timestamp", "offset"), [(1_003, 3), (-3, 5)])
def test_a_cold_look_up_by_time_does_not_block(brokers, timestamp, offset):
    fill(brokers)
    evict(places(brokers, "slow").values())
    assert brokers.list_offset("slow", timestamp).offset == offset
    assert waits(brokers) == []


def test_a_read_ends_even_if_the_page_cache_keeps_nothing(brokers):
    fill(brokers, 1)
    where = places(brokers, "slow").values()
    evict(where)
    for disk, _ in where:
        disk.keeps_loads = False
    assert len(brokers.batches("slow")) == 1
    assert brokers.list_offset("slow", 0).offset == 0
    assert waits(brokers)


@pytest.mark.parametrize("brokers", [3], indirect=True)
@pytest.mark.parametrize("keeps_loads", [True, False])
def test_a_follower_catches_up_from_a_cold_log(brokers, keeps_loads):
    cluster = brokers.cluster
    leader = cluster.leader("slow", 0)[0]
    follower = next(node for node in cluster.members if node not in (leader, cluster.controller().node_id))
    client = cluster.client(leader)
    cluster.isolate(follower)
    for _ in range(6):
        assert (
            produced(client.ask(ApiKey.PRODUCE, 9, **produce_fields("slow", {0: batch(VALUE)}))).base_offset
            >= 0
        )
    cluster.advance(200)
    disk, _ = where = places(brokers, "slow")[leader]
    evict([where])
    disk.keeps_loads = keeps_loads
    cluster.heal()
    cluster.run_until(lambda: cluster.members[follower].topics.get("slow").partitions[0].high_watermark == 6)
    assert bool(disk.waits) is not keeps_loads
    assert not keeps_loads or any(disk.evicted.values()), "the leader has loaded entries"
