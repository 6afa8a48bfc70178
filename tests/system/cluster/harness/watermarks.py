"""ListOffsets through librdkafka, which does not retry it."""

from __future__ import annotations

import time

from confluent_kafka import Consumer, KafkaException, TopicPartition

TIMEOUT_S = 60.0


def watermarks(consumer: Consumer, partition: TopicPartition) -> tuple[int, int]:
    """Return the partition's log start and end, also if its leader changes or a node leaves meanwhile."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return consumer.get_watermark_offsets(partition, timeout=5)
        except KafkaException:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
