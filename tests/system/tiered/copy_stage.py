"""One stage of an exactly-once pipeline: `python copy_stage.py BOOTSTRAP SOURCE SINK` copies until it is killed."""

import sys

from confluent_kafka import Consumer, KafkaException, Producer


def main(bootstrap: str, source: str, sink: str) -> None:
    common = {"bootstrap.servers": bootstrap, "log_level": 0}
    producer = Producer(common | {"transactional.id": f"to-{sink}"})
    producer.init_transactions()
    consumer = Consumer(
        common | {"group.id": f"to-{sink}", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    )
    consumer.subscribe([source])
    while True:
        messages = consumer.consume(20, 0.05)
        if not messages:
            continue
        producer.begin_transaction()
        for message in messages:
            if message.error():
                raise KafkaException(message.error())
            producer.produce(sink, message.value(), message.key())
        positions = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
        producer.commit_transaction()


if __name__ == "__main__":
    main(*sys.argv[1:])
