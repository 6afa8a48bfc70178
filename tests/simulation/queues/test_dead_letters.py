"""Dead-letter topics (KIP-1191)."""

from __future__ import annotations

from itertools import count

import pytest

from broker.config.group_settings import COPY_RECORDS, DEAD_LETTER_TOPIC, DELIVERY_COUNT_LIMIT, LOCK_DURATION
from tests.simulation.queues.scene import LOCK_MS, OK, Consumer, Scene, Worker
from tests.simulation.tiered.world import TieredWorld
from tests.support.raw.share import REJECT, RELEASE
from tests.support.sim import admin
from tests.support.sim.deployment import Deployment
from tests.support.sim.node import batch
from tests.support.sim.producer import Producer
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import COMPRESSION_GZIP
from wire.records.encoding import Record, build_batch, iterate_records


def reject_all(scene: Scene) -> None:
    consumer = Consumer(scene)
    assert consumer.acknowledge(dict.fromkeys(consumer.fetch(), REJECT)) is OK
    scene.advance(2_000)


def test_rejected_and_exhausted_records_get_kafkas_headers(scene: Scene) -> None:
    scene.add_dead_letters()
    scene.configure({DELIVERY_COUNT_LIMIT: 2})
    job = Record(b"key", b"value", [("own", b"header")], scene.brokers.scheduler.now_ms())
    scene.brokers.produce("t", build_batch([job, job], compression=COMPRESSION_GZIP))
    consumer = Consumer(scene)
    consumer.fetch()
    assert consumer.acknowledge({0: RELEASE, 1: REJECT}) is OK
    assert consumer.fetch() == {0: 2}
    scene.advance(1_000)
    scene.configure({COPY_RECORDS: "false"})
    scene.advance(LOCK_MS)
    rejected, exhausted = (one for data in scene.brokers.batches("dlq.t") for one in iterate_records(data))
    assert (rejected[:2], exhausted[:2]) == (job[:2], (None, None))
    assert dict(rejected.headers) == {
        "own": b"header",
        "__dlq.errors.topic": b"t",
        "__dlq.errors.partition": b"0",
        "__dlq.errors.offset": b"1",
        "__dlq.errors.group": b"q",
        "__dlq.errors.delivery.count": b"1",
        "__dlq.errors.message": b"Offset rejected by client.",
    }
    assert dict(exhausted.headers)["__dlq.errors.message"] == b"Offset delivery count exceeded the threshold."
    assert scene.progress() == (2, 0)


@pytest.mark.parametrize("failure", ["kill", "cut_power"])
def test_a_letter_is_written_once_whenever_the_broker_fails(failure: str) -> None:
    for half_ms in count():
        scene = Scene(Deployment(1, seed=half_ms))
        scene.add_dead_letters()
        scene.put(2)
        consumer, world = Consumer(scene), scene.brokers.single
        consumer.send(ApiKey.SHARE_ACKNOWLEDGE, dict.fromkeys(consumer.fetch(), REJECT))
        scene.advance(half_ms / 2)
        (queue,) = world.shard_of("q").queues.of("q").values()
        was_finished = queue.records.dead_letters
        getattr(world, failure)()
        reject_all(scene)
        scene.advance(5_000)
        assert (scene.committed("dlq.t", 0), scene.progress()) == ([b"job 0", b"job 1"], (2, 0))
        if was_finished:
            assert half_ms > 3
            return


def test_records_wait_until_the_topic_takes_their_letters(scene: Scene) -> None:
    scene.configure({DEAD_LETTER_TOPIC: "dlq.t", COPY_RECORDS: "true"})
    scene.put(1, 1)
    reject_all(scene)
    scene.brokers.add_topic("dlq.t")
    assert Worker(scene).acknowledge(0) is ErrorCode.illegal_generation
    admin.delete_records(scene.brokers.leader(), "t", {0: 1})
    assert Consumer(scene).fetch(max_wait=6_000) == {}
    assert scene.progress()[0] == 0
    admin.change(
        scene.brokers.client(), admin.TOPIC, "dlq.t", [("errors.deadletterqueue.group.enable", 0, "true")]
    )
    scene.advance(6_000)
    assert (scene.committed("dlq.t", 0), scene.progress()) == ([b"", b"job 0"], (2, 0))


def test_removing_the_setting_gives_up_the_waiting_letters(single: Scene) -> None:
    single.configure({DEAD_LETTER_TOPIC: "dlq.t"})
    single.brokers.add_topic("dlq.t")
    single.put(1)
    reject_all(single)
    assert single.progress() == (0, 1)
    single.configure({DEAD_LETTER_TOPIC: ""})
    single.advance(6_000)
    assert (single.committed("dlq.t", 0), single.progress()) == ([], (1, 0))


def test_letters_respect_the_size_limit_of_their_topic(single: Scene) -> None:
    single.add_dead_letters(max_message_bytes=2_000)
    values = [bytes(900), bytes(5_000), bytes(901), *[b"small"] * 30]
    single.brokers.produce("t", batch(*values))
    reject_all(single)
    assert single.committed("dlq.t", 0) == [values[0], b"", *values[2:]]


def test_a_compacted_topic_gets_letters_with_keys(single: Scene) -> None:
    single.add_dead_letters(cleanup_policy="compact")
    single.put(1)
    reject_all(single)
    assert [one.key for data in single.brokers.batches("dlq.t") for one in iterate_records(data)] == [
        b"t-0-0"
    ]


def test_a_missing_topic_is_created_only_if_the_broker_setting_allows_it(scene: Scene) -> None:
    scene.configure({DEAD_LETTER_TOPIC: "dlq.t", COPY_RECORDS: "true"})
    scene.put(1)
    reject_all(scene)
    assert scene.brokers.node(0).topics.get("dlq.t") is None
    enable = "errors.deadletterqueue.auto.create.topics.enable", 0, "true"
    assert admin.change(scene.brokers.client(), admin.BROKER, "", [enable])[0] is OK
    scene.advance(4_000)
    assert (scene.committed("dlq.t", 0), scene.progress()) == ([b"job 0"], (1, 0))


def test_a_client_can_neither_fence_nor_end_the_transaction_of_the_letters(single: Scene) -> None:
    single.add_dead_letters()
    single.put(1)
    reject_all(single)
    held = single.brokers.single.shard_of("q").coordinator.ids.by_name["q#sealog-dead-letters"]
    intruder = Producer(single.brokers.client(), held.name)
    intruder.producer_id, intruder.epoch = held.producer_id, held.epoch
    assert intruder.end(False) is intruder.init() is ErrorCode.invalid_request


def test_a_record_in_tiered_storage_is_copied_as_soon_as_it_is_loaded() -> None:
    world = TieredWorld(1)
    world.create_tiered()
    scene = Scene(world)
    scene.add_dead_letters()
    scene.configure({LOCK_DURATION: 600_000})
    (job,) = world.append(0)
    consumer, partition = Consumer(scene), world.partitions(0)[0]
    consumer.fetch()
    world.offload()
    assert consumer.acknowledge({0: REJECT}) is OK
    scene.advance(150)
    assert (scene.progress(), partition.waiters) == ((1, 0), {})
    assert scene.committed("dlq.t", 0) == [job.value]
