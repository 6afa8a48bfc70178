"""An entry's checksum covers the whole batch header."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from storage.cleanup.compacted_file import CompactedFile, batch_of, entries_of
from storage.log.partition import PartitionLog
from storage.log.range_reader import RangeReader
from storage.segment.cache import SegmentCache
from storage.segment.format import ENTRY_HEADER_BYTES, HEADER_BLOCK_BYTES, CorruptLog
from storage.segment.producers import ProducerBudget, ProducerStates
from storage.segment.scan import Scanner
from storage.segment.segment_file import Segment
from tests.support.sim.disk import SimDisk
from tests.unit.storage.range_model import DIRECTORY, Owner, make_batch
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BATCH_HEADER_SIZE, parse_header

BITS = BATCH_HEADER_SIZE * 8


def values(log: RangeReader, partition: int) -> list[bytes]:
    limit = log.partition(partition).high_watermark
    found = log.read(partition, 0, limit_offset=limit, max_bytes=1 << 20)
    return [bytes(batch.data[-8:-1]) for batch in found.batches]


def settle(owner: Owner) -> None:
    owner.scheduler.run_until_idle()


class flipped:
    """Flips one bit of a file for the duration of a `with` block."""

    def __init__(self, disk: SimDisk, at: str, start: int, bit: int) -> None:
        self._disk, self._path, self._position = disk, at, start + bit // 8
        self._good = disk.content(at)[self._position]
        self._bad = self._good ^ 1 << bit % 8

    def __enter__(self) -> None:
        self._disk.overwrite(self._path, self._position, bytes([self._bad]))

    def __exit__(self, *_: object) -> None:
        self._disk.overwrite(self._path, self._position, bytes([self._good]))


def is_damaged(read: Callable[[], object]) -> bool:
    try:
        read()
    except KafkaError as error:
        return error.code is ErrorCode.kafka_storage_error
    return False


def three_batches() -> Owner:
    """Write three batches, flushing each one, so that later entries prove the earlier ones durable."""
    owner = Owner(partitions=2, max_flush_ms=0.0)
    owner.create()
    for value in (b"value 0", b"value 1", b"value 2"):
        owner.wait_durable(0, owner.append(0, value, producer_id=7, transactional=True, txn_seq=3))
        settle(owner)
    return owner


def second(segment: Segment) -> int:
    """Where the second batch begins."""
    entries = list(Scanner(segment.file(), segment.header, HEADER_BLOCK_BYTES, segment.end))
    return entries[1].position + ENTRY_HEADER_BYTES


@pytest.mark.parametrize("sealed", [False, True])
def test_a_flipped_bit_of_a_batchs_header_is_noticed_on_read(sealed: bool) -> None:
    owner = three_batches()
    if sealed:
        owner.log.roll()
        settle(owner)
        owner.power_cut(1)
        owner.open()
    segment = owner.log.segments[0]
    assert (segment.state == "SEALED") == sealed
    start = second(segment)
    assert values(owner.log, 0) == [b"value 0", b"value 1", b"value 2"]
    for bit in range(BITS):
        with flipped(owner.disk, segment.path, start, bit):
            assert is_damaged(lambda: values(owner.log, 0)), bit


def test_a_flipped_bit_of_a_batchs_header_is_noticed_at_a_start() -> None:
    owner = three_batches()
    segment = owner.log.active
    start = second(segment)
    owner.power_cut(1, keep="all")
    for bit in range(BITS):
        with flipped(owner.disk, segment.path, start, bit), pytest.raises(CorruptLog, match="was durable"):
            owner.open()
    owner.recover()


def test_a_flipped_bit_is_noticed_though_the_batchs_own_crc_fits_again() -> None:
    """The entry's checksum detects a batch that was rewritten in place."""
    owner = three_batches()
    segment = owner.log.active
    start = second(segment)
    content = owner.disk.content(segment.path)
    entry = content[start : start + parse_header(content[start:]).size_bytes]
    _, other = make_batch(b"value 1", producer_id=7, base_sequence=2, transactional=True)
    forged = entry[:16] + other[16:]
    assert len(forged) == len(entry)
    owner.disk.overwrite(segment.path, start, forged)
    assert is_damaged(lambda: values(owner.log, 0))


def test_what_compaction_writes_is_guarded_as_well() -> None:
    owner = three_batches()
    owner.log.roll()
    settle(owner)
    old = owner.log.segments[0]
    writer = CompactedFile(owner.disk, DIRECTORY, [old], 1)
    for stored in entries_of(old, old.indexes):
        writer.add(stored, batch_of(old, stored))
    writer.finish("t", [])
    new = Segment.open(owner.disk, DIRECTORY, old.segment_id, SegmentCache(), generation=1)
    (entry, *_) = Scanner(new.file(), new.header, HEADER_BLOCK_BYTES, new.end)
    log = PartitionLog(entry.partition, 0, ProducerStates(ProducerBudget(10, 10)))
    log.add_index(new.indexes[entry.partition])
    log.end_offset = log.high_watermark = new.indexes[entry.partition].end_offset
    compacted = RangeReader(entry.partition, entry.partition, owner.config, [log])
    found = values(compacted, entry.partition)
    assert found == values(owner.log, entry.partition)[: len(found)] != []
    for bit in range(BITS):
        with flipped(owner.disk, new.path, entry.position + ENTRY_HEADER_BYTES, bit):
            assert is_damaged(lambda: values(compacted, entry.partition)), bit


def test_a_replicas_entries_are_guarded_as_well() -> None:
    owner = three_batches()
    replica, disk = owner.log, owner.disk
    segment = replica.active
    entries = list(Scanner(segment.file(), segment.header, HEADER_BLOCK_BYTES, segment.end))
    assert values(replica, 0) == [b"value 0", b"value 1", b"value 2"]
    for bit in range(BITS):
        with flipped(disk, segment.path, entries[1].position + ENTRY_HEADER_BYTES, bit):
            assert is_damaged(lambda: values(replica, 0)), bit
            with pytest.raises(CorruptLog, match="entry 2 is damaged"):
                replica.chain.entries(2, 2, 1000)
