"""Features of Apache Kafka's Java client that the common scenarios do not cover.

These are transactions v2 (KIP-890), cooperative rebalancing (KIP-429) and fencing by group metadata (KIP-447). Like
all
client tests, these also pass against Apache Kafka.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.broker_process import BrokerProcess, ServerProcess, free_port
from tests.support.raw.kafka import RawKafka
from tests.system.clients.adapters.adapter_java import Java
from tests.system.clients.adapters.api_recorder import ApiRecorder
from tests.system.clients.adapters.driver_process import DriverRefused
from tests.system.clients.adapters.remote import RemoteConsumer
from tests.system.clients.features import shows
from tests.system.clients.fixtures import Broker, Opened
from tests.system.clients.scenario_tools import take, transaction, values
from tests.system.clients.test_client_groups import PARTITIONS, fill, next_offsets, settle

TopicFactory = Callable[..., str]
Unique = Callable[[str], str]

PRODUCE, ADD_PARTITIONS, ADD_OFFSETS, END_TXN, TXN_OFFSET_COMMIT = 0, 24, 25, 26, 28


@pytest.fixture
def java(broker: Broker) -> Iterator[Opened]:
    with ExitStack() as stack:
        yield Opened(Java(broker.bootstrap), stack)


@shows("transactions v2 (KIP-890)", client=Java.name)
def test_the_client_uses_transactions_v2(tmp_path: Path) -> None:
    """The client sends no AddPartitionsToTxn, and every EndTxn bumps the epoch."""
    port = free_port()
    with ExitStack() as stack:
        recorder = stack.enter_context(ApiRecorder(port))
        process: ServerProcess
        if "SEALOG_TEST_BOOTSTRAP" in os.environ and os.environ.get("SEALOG_TEST_BROKER") != "sealog":
            from tests.support.jvm.kafka_process import KafkaProcess

            settings = {"advertised.listeners": f"PLAINTEXT://{recorder.address}"}
            process = KafkaProcess(tmp_path / "data", port=port, settings=settings)
        else:
            config = tmp_path / "sealog.toml"
            config.write_text(f'advertised_listener = "{recorder.address}"')
            process = BrokerProcess(tmp_path / "data", port=port, args=["--config", str(config)])
        stack.enter_context(process)
        with RawKafka(process.address) as raw:
            raw.create_topic("t")
        java = Opened(Java(recorder.address), stack)
        producer = java.producer(transactional_id="p")
        consumer = java.consumer(group="g")
        consumer.assign([("t", 0)])

        def epoch() -> int:
            with RawKafka(process.address) as raw:
                (found,) = raw.call("describe_transactions", 0, transactional_ids=["p"]).transaction_states
            return int(found.producer_epoch)

        epochs = []
        for number, value in enumerate([b"one", b"no", b"two"]):
            producer.begin()
            producer.send("t", 0, value)
            producer.flush()
            epochs.append(epoch())
            if value == b"no":
                producer.abort()
            else:
                producer.send_offsets(consumer, {("t", 0): number})
                producer.commit()
        assert epochs == [epochs[0], epochs[0] + 1, epochs[0] + 2]
        assert values(take(consumer, 2)) == [b"one", b"two"]
        assert recorder.versions(END_TXN) == {5}
        assert recorder.versions(TXN_OFFSET_COMMIT) == {5}
        assert min(recorder.versions(PRODUCE)) >= 12
        # Versions 4 and later are inter-broker requests. Apache Kafka sends them to itself through this proxy.
        assert all(version >= 4 for version in recorder.versions(ADD_PARTITIONS))
        assert not recorder.versions(ADD_OFFSETS)


def refusal(call: Callable[[], object]) -> str:
    with pytest.raises(DriverRefused) as refused:
        call()
    return refused.value.class_name


def test_a_fenced_producer_gets_an_error_when_it_aborts(
    java: Opened, topic: TopicFactory, unique: Unique
) -> None:
    """A fenced write gets the same error as a timed-out one, so only the abort reveals the fencing."""
    name, transactional_id = topic(), unique("tx")
    first = java.producer(transactional_id=transactional_id)
    java.producer(transactional_id=transactional_id)
    first.begin()
    first.send(name, 0, b"zombie")
    assert refusal(first.flush) == "InvalidProducerEpochException"
    assert refusal(first.abort) == "ProducerFencedException"


@pytest.mark.parametrize("first_call", ["abort", "send", "commit"])
def test_the_producer_continues_after_a_timeout(
    broker: Broker, java: Opened, topic: TopicFactory, unique: Unique, first_call: str
) -> None:
    name, transactional_id = topic(), unique("tx")
    producer = java.producer(transactional_id=transactional_id, transaction_timeout_ms=1_000)
    producer.begin()
    producer.send(name, 0, b"too slow")
    producer.flush()
    plain = java.producer()
    plain.send(name, 0, b"behind it")
    plain.flush()
    consumer = java.consumer()
    consumer.assign([(name, 0)])
    assert values(take(consumer, 1)) == [b"behind it"]
    if first_call == "send":
        producer.send(name, 0, b"more of it")
        assert refusal(producer.flush) == "InvalidProducerEpochException"
    if first_call == "commit":
        # A late commit is fatal for this producer, but its transactional id stays usable (KAFKA-20785).
        late = "ProducerFencedException" if broker.is_sealog else "InvalidTxnStateException"
        assert refusal(producer.commit) == late
        assert refusal(producer.abort) == (
            "ProducerFencedException" if broker.is_sealog else "KafkaException"
        )
        producer = java.producer(transactional_id=transactional_id)
    else:
        producer.abort()
    transaction(producer, {(name, 0): [b"in time"]})
    assert values(take(consumer, 1)) == [b"in time"]


GROUPS = {
    "classic": {},
    "cooperative": {
        "partition.assignment.strategy": "org.apache.kafka.clients.consumer.CooperativeStickyAssignor"
    },
    "new": {"group.protocol": "consumer"},
}


@pytest.mark.parametrize("kind", GROUPS)
def test_a_member_that_was_replaced_commits_no_offsets(
    java: Opened, topic: TopicFactory, unique: Unique, kind: str
) -> None:
    """Each member has its own transactional id, so only the group's rebalance fences the old one (KIP-447)."""
    name, output, group = topic(partitions=PARTITIONS), topic(), unique("group")
    fill(java, name, 5)
    slow = java.consumer(group=group, config={"max.poll.interval.ms": "1500", **GROUPS[kind]})
    slow.subscribe(name)
    records = take(slow, 5 * PARTITIONS)
    producer = java.producer(transactional_id=unique("tx"))
    producer.begin()
    for _ in records:
        producer.send(output, 0, b"of the slow one")
    producer.flush()

    quick = java.consumer(group=group, config=GROUPS[kind])
    quick.subscribe(name)
    again = take(quick, 5 * PARTITIONS)
    assert quick.assignment() == {(name, partition) for partition in range(PARTITIONS)}
    assert refusal(lambda: producer.send_offsets(slow, next_offsets(records))) == "CommitFailedException"
    producer.abort()

    other = java.producer(transactional_id=unique("tx"))
    other.begin()
    for record in again:
        assert record.value is not None
        other.send(output, 0, b"out " + record.value)
    other.send_offsets(quick, next_offsets(again))
    other.commit()
    # The slow member rejoins, and its producer is still usable.
    settle([slow, quick], [2, 2])
    transaction(producer, {(output, 0): [b"of the next round"]})
    reader = java.consumer()
    reader.assign([(output, 0)])
    wanted = {b"out %d.%d" % (partition, number) for partition in range(PARTITIONS) for number in range(5)}
    found = values(take(reader, len(wanted) + 1))
    assert set(found) == wanted | {b"of the next round"}
    assert len(found) == len(wanted) + 1


def rebalance_events(consumer: Any) -> list[tuple[str, int]]:
    """Return the rebalance listener's non-empty callbacks as (callback, partition count)."""
    assert isinstance(consumer, RemoteConsumer)
    return [(what, len(pairs)) for what, pairs in consumer.handle.call("rebalances") if pairs]


@pytest.mark.parametrize(
    ("kind", "revoked"), [("classic", PARTITIONS), ("cooperative", 2), ("new", 2)], ids=list(GROUPS)
)
def test_partitions_revoked_when_another_member_joins(
    java: Opened, topic: TopicFactory, unique: Unique, kind: str, revoked: int
) -> None:
    """Eager rebalancing revokes all partitions. Cooperative rebalancing revokes only those that move (KIP-429)."""
    name, group = topic(partitions=PARTITIONS), unique("group")
    first = java.consumer(group=group, config=GROUPS[kind])
    first.subscribe(name)
    settle([first], [PARTITIONS])
    assert rebalance_events(first) == [("assigned", PARTITIONS)]
    second = java.consumer(group=group, config=GROUPS[kind])
    second.subscribe(name)
    settle([first, second], [2, 2])
    events = rebalance_events(first)
    assert events[0] == ("revoked", revoked)
    assert events[1:] == ([("assigned", 2)] if revoked == PARTITIONS else [])
    second.close()
    settle([first], [PARTITIONS])
    expected = [("revoked", 2), ("assigned", PARTITIONS)] if kind == "classic" else [("assigned", 2)]
    assert rebalance_events(first) == expected


def test_an_illegal_topic_name_is_an_error_for_a_consumer(java: Opened) -> None:
    consumer = java.consumer()
    with pytest.raises(DriverRefused, match="InvalidTopicException"):  # noqa: PT012  (either call may notice)
        consumer.assign([("with space", 0)])
        take(consumer, 1)
