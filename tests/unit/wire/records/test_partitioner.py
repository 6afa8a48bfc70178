"""Keys map to the same partitions as in other Kafka clients."""

from aiokafka.partitioner import murmur2
from hypothesis import given
from hypothesis import strategies as st

from wire.records.partitioner import partition_for_key


@given(st.binary(max_size=40), st.integers(1, 10_000))
def test_it_agrees_with_aiokafka(key: bytes, partitions: int) -> None:
    assert partition_for_key(key, partitions) == (murmur2(key) & 0x7FFFFFFF) % partitions
