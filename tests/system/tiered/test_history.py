"""Stock consumers read a topic whose history is in MinIO and no longer on the brokers."""

import glob
from contextlib import suppress
from pathlib import Path

from confluent_kafka import TopicPartition
from confluent_kafka.admin import OffsetSpec

from tests.system.tiered.conftest import History
from tests.system.tiered.deployment import (
    FIRST_TIMESTAMP_MS,
    PARTITIONS,
    SEGMENT_BYTES,
    TIMEOUT_S,
    VALUE_BYTES,
    wait_until,
)


def stored_values(data: Path) -> int:
    """Count the record values in a node's segment files."""
    count = 0
    for name in glob.glob("*/*/*.seg", root_dir=data):
        with suppress(FileNotFoundError):
            count += (data / name).read_bytes().count(b" " * (VALUE_BYTES - 10))
    return count


def wait_until_history_is_remote(history: History) -> None:
    written = len(history.committed + history.aborted)
    nodes = history.deployment.cluster.nodes.values()
    wait_until(
        "the nodes have deleted most of the history",
        lambda: all(0 < stored_values(node.data) < written / 3 for node in nodes),
    )


def test_a_topic_of_ten_times_the_local_retention_is_read_from_offset_zero(tiered_history: History) -> None:
    deployment, topic, committed, aborted, _ = tiered_history
    assert len(committed + aborted) * VALUE_BYTES > 10 * PARTITIONS * SEGMENT_BYTES
    wait_until_history_is_remote(tiered_history)
    assert deployment.consume(topic) == committed
    assert deployment.consume(topic, committed=False) == sorted(committed + aborted)
    assert deployment.consume(topic, start=37) == [row for row in committed if row.offset >= 37]


def test_offsets_are_found_in_the_remote_history(tiered_history: History) -> None:
    wait_until_history_is_remote(tiered_history)
    wanted = tiered_history.committed[40]

    def look_up(spec: OffsetSpec) -> int:
        part = TopicPartition(tiered_history.topic, wanted.partition)
        with tiered_history.deployment.admin() as admin:
            return admin.list_offsets({part: spec}, request_timeout=TIMEOUT_S)[part].result().offset

    assert look_up(OffsetSpec.earliest()) == 0
    assert look_up(OffsetSpec.for_timestamp(FIRST_TIMESTAMP_MS + wanted.number)) == wanted.offset
