"""Workloads on librdkafka that the security tests share."""

import time

from confluent_kafka import Consumer, Producer

DEADLINE_S = 90


def wait_for(condition):
    deadline = time.monotonic() + DEADLINE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.05)
    return result


def write(settings, topic, values):
    errors = []
    producer = Producer(settings)
    for value in values:
        producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(DEADLINE_S) == 0
    assert not any(errors), errors


def poll(consumer, count):
    messages = []

    def has_all():
        messages.extend(consumer.consume(count - len(messages), 0.1))
        assert not any(one.error() for one in messages), [one.error() for one in messages]
        return len(messages) == count

    wait_for(has_all)
    return messages


def read(settings, topic, count):
    """The first `count` messages. The consumer group is named like the topic."""
    consumer = Consumer(
        {"group.id": topic, "auto.offset.reset": "earliest", "enable.auto.commit": False} | settings
    )
    try:
        consumer.subscribe([topic])
        return poll(consumer, count)
    finally:
        consumer.close()


LOOP_PERMISSIONS = (
    "read topic loop-in",
    "read group loop",
    "write topic loop-out",
    "write transactional_id loop",
)
"""What docs/operations/security.md lists for an exactly-once loop."""


def exactly_once_loop(settings, count):
    """Copy `count` records from loop-in to loop-out, one transaction for each."""
    consumer = Consumer(
        settings | {"group.id": "loop", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    )
    producer = Producer(settings | {"transactional.id": "loop"})
    try:
        producer.init_transactions(DEADLINE_S)
        consumer.subscribe(["loop-in"])
        for _ in range(count):
            (message,) = poll(consumer, 1)
            producer.begin_transaction()
            producer.produce("loop-out", message.value())
            positions = [one for one in consumer.position(consumer.assignment()) if one.offset >= 0]
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), DEADLINE_S)
            producer.commit_transaction(DEADLINE_S)
    finally:
        consumer.close()
