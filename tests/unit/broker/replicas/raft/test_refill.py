"""Copying a range's sealed segments from another node, over a link that loses, repeats and delays messages."""

from __future__ import annotations

import errno
from collections import deque
from typing import Any

import pytest

from broker.peers.protocol import CODEC
from broker.peers.transfer import TRANSFER_RETRY, Chunk, FetchFailed, SegmentChunkRequest
from broker.replicas.raft.refill import BACKOFF_MS, Refills, SegmentFetch, SegmentSource
from raftish.core.membership import Membership
from raftish.core.messages import SnapshotRequest
from raftish.tasks import Task
from storage.log.replicated.log_start import SegmentDeleter
from tests.support.peer_messages import endpoint
from tests.unit.storage.replica_chains import PER_SEGMENT, Chain, aside_of
from tests.unit.storage.replica_model import open_one

GROUP = 16
SOURCE, BEHIND = 1, 2
LAST = 4 * PER_SEGMENT
CHUNK_BYTES = 700
GIVE_UP_MS = TRANSFER_RETRY.max_ms * TRANSFER_RETRY.max_attempts
SNAPSHOT = SnapshotRequest(SOURCE, BEHIND, 1, 5, 1, Membership(frozenset({SOURCE, BEHIND})))


class Transfer:
    """Two nodes. Payloads wait in `requests` and `responses` until `deliver`."""

    def __init__(self, own_segments: int = 0) -> None:
        self.theirs = Chain(4, tail=2)
        self.mine = Chain(own_segments)
        self.requests: deque[bytes] = deque()
        self.responses: deque[bytes] = deque()
        self.sent: list[Any] = []
        self.server = endpoint(
            SOURCE, self.theirs.scheduler, lambda peer, payload: self.responses.append(payload)
        )
        self.client = endpoint(BEHIND, self.mine.scheduler, self._transmit)
        SegmentSource(
            lambda group: self.theirs.replica if group == GROUP else None,
            self.server,
            self.theirs.scheduler.monotonic_ms,
            chunk_bytes=CHUNK_BYTES,
        )

    def _transmit(self, peer: int, payload: bytes) -> None:
        assert peer == SOURCE
        self.sent.append(CODEC.decode(payload).message)
        self.requests.append(payload)

    def fetch(self, min_index: int = 5) -> Transfer:
        mine = self.mine
        self.staging = aside_of(mine.disk)
        fetch = SegmentFetch(GROUP, self.staging, mine.disk, mine.scheduler, self.client, SOURCE)
        self.task = Task(fetch.run(min_index))
        return self

    def restore(self, deleter: SegmentDeleter) -> None:
        refills = Refills(self.mine.disk, self.mine.scheduler, self.client)
        refills.replicas[GROUP] = self.mine.replica
        self.task = Task(refills.install_snapshot(GROUP, deleter, SNAPSHOT))
        self.mine.scheduler.run_ready()

    def serve(self) -> None:
        while self.requests:
            self.server.receive(BEHIND, self.requests.popleft())

    def deliver(self) -> None:
        self.serve()
        while self.responses:
            self.client.receive(SOURCE, self.responses.popleft())
        self.mine.scheduler.advance(5)

    def deliver_until(self, condition: Any) -> None:
        for _ in range(500):
            if condition():
                return
            self.deliver()
        raise AssertionError("the condition never came true")

    def until_within(self, segment_id: int, generation: int = 0) -> None:
        """Deliver until the first chunk of that file has arrived."""
        self.deliver_until(
            lambda: self.sent[-1] == SegmentChunkRequest(GROUP, segment_id, generation, CHUNK_BYTES)
        )

    def run(self) -> Any:
        self.deliver_until(lambda: self.task.is_done)
        return self.task.result()

    def leaves_no_file_open(self) -> bool:
        return not self.mine.disk.open_files - {segment.file() for segment in self.mine.replica.segments}


def test_all_sealed_segments_are_copied_in_chunks() -> None:
    transfer = Transfer().fetch()
    transfer.run()
    assert transfer.staging.chain == [(n, 0) for n in (1, 2, 3, 4)]
    assert transfer.staging.last_index == LAST
    sealed = transfer.theirs.replica.segments[:-1]
    for segment in sealed:
        path = transfer.staging.path((segment.segment_id, 0))
        assert transfer.mine.disk.durable_content(path) == segment.file().pread(segment.file_size, 0)
    assert len(transfer.sent) >= sum(segment.file_size for segment in sealed) // CHUNK_BYTES
    assert transfer.leaves_no_file_open()


def test_lost_repeated_and_late_responses_change_nothing() -> None:
    transfer = Transfer().fetch()
    earlier: list[bytes] = []
    for number in range(500):
        transfer.serve()
        if number % 3 == 0 and transfer.responses:
            earlier.append(transfer.responses.popleft())
            transfer.mine.scheduler.advance(TRANSFER_RETRY.max_ms + 1)
        transfer.responses.extend([*earlier[-3:-1], *transfer.responses])
        transfer.deliver()
    transfer.task.result()
    assert len(earlier) > 3
    assert transfer.staging.last_index == LAST


def test_a_silent_source_fails_the_fetch_after_the_last_attempt() -> None:
    transfer = Transfer().fetch()
    transfer.mine.scheduler.advance(2 * GIVE_UP_MS)
    assert len(transfer.sent) == TRANSFER_RETRY.max_attempts
    with pytest.raises(FetchFailed, match="did not answer"):
        transfer.run()


def test_a_cancelled_fetch_closes_its_file_and_stops_asking() -> None:
    transfer = Transfer().fetch()
    transfer.until_within(1)
    assert not transfer.leaves_no_file_open()
    transfer.task.cancel()
    sent = len(transfer.sent)
    transfer.deliver()
    transfer.mine.scheduler.advance(GIVE_UP_MS)
    assert transfer.leaves_no_file_open()
    assert len(transfer.sent) == sent


def test_the_fetch_goes_on_when_retention_deletes_segments_at_the_source() -> None:
    transfer = Transfer().fetch()
    transfer.until_within(2)
    replica = transfer.theirs.replica
    for partition, end in replica.segments[1].end_offsets().items():
        replica.partition(partition).advance_log_start(end)
    assert SegmentDeleter(transfer.theirs.disk, transfer.theirs.scheduler, replica).drop() == [1, 2]
    transfer.theirs.scheduler.advance(50)
    transfer.run()
    assert transfer.staging.chain == [(3, 0), (4, 0)]
    assert [name for name in transfer.mine.disk.list("r") if name.endswith(".seg.tmp")] == [
        transfer.staging.path((3, 0)).split("/")[1],
        transfer.staging.path((4, 0)).split("/")[1],
    ]


def test_the_segments_must_reach_the_requested_index() -> None:
    with pytest.raises(FetchFailed, match="is needed"):
        Transfer().fetch(min_index=LAST + 1).run()
    Transfer().fetch(min_index=LAST).run()


def test_a_source_without_sealed_segments_fails_the_fetch() -> None:
    transfer = Transfer().fetch()
    transfer.theirs = Chain(0)
    with pytest.raises(FetchFailed, match="end at index 0"):
        transfer.run()


@pytest.mark.parametrize("operation", ["write", "flush"])
def test_a_local_disk_error_is_raised_as_such(operation: str) -> None:
    transfer = Transfer().fetch()
    transfer.mine.disk.fail(operation, ".seg.tmp", after=1)
    with pytest.raises(OSError):
        transfer.run()


def test_a_full_disk_fails_only_the_fetch() -> None:
    transfer = Transfer().fetch()
    transfer.mine.disk.fail("write", ".seg.tmp", error=errno.ENOSPC)
    with pytest.raises(FetchFailed):
        transfer.run()


def test_a_failed_restore_leaves_no_files_and_backs_off() -> None:
    transfer = Transfer()
    mine = transfer.mine
    before = mine.disk.list("r")
    deleter = SegmentDeleter(mine.disk, mine.scheduler, mine.replica)
    transfer.restore(deleter)
    transfer.until_within(1)
    assert len(mine.disk.list("r")) == len(before) + 1
    mine.scheduler.advance(GIVE_UP_MS + BACKOFF_MS - 50)
    assert mine.replica.state == "OPEN"
    assert mine.disk.list("r") == before
    assert not transfer.task.is_done
    mine.scheduler.advance(100)
    with pytest.raises(FetchFailed):
        transfer.task.result()


def test_a_chunk_that_was_damaged_on_the_way_fails_the_fetch() -> None:
    transfer = Transfer().fetch()
    transfer.deliver()
    transfer.serve()
    response = CODEC.decode(transfer.responses.pop())
    chunk = response.message
    damaged = chunk.data[:200] + bytes([chunk.data[200] ^ 4]) + chunk.data[201:]
    transfer.responses.append(CODEC.encode(Chunk(damaged), response.call_id))
    with pytest.raises(FetchFailed, match="sent an invalid segment"):
        transfer.run()


def test_retention_deletes_no_file_of_the_old_log_during_the_switch() -> None:
    transfer = Transfer(own_segments=3)
    mine = transfer.mine
    for partition, end in mine.replica.segments[1].end_offsets().items():
        mine.replica.partition(partition).advance_log_start(end)
    deleter = SegmentDeleter(mine.disk, mine.scheduler, mine.replica)
    transfer.restore(deleter)
    when_idle, dropped = deleter.when_idle, []

    def and_drop(callback: Any) -> None:
        """Retention starts between the idle notification and the task that waits for it."""
        when_idle(callback)
        dropped.append(deleter.drop())

    deleter.when_idle = and_drop  # type: ignore[method-assign]
    transfer.run()
    replica = open_one(mine.disk, mine.scheduler)
    assert dropped == [[1, 2], []]
    assert deleter.drop() == ()
    assert [one.segment_id for one in replica.segments] == [1, 2, 3, 4, 5]
    assert replica.last_index == LAST
    mine.scheduler.advance(100)
    assert [name for name in mine.disk.list("r") if name.endswith(".seg")] == [
        f"{number:020d}.seg" for number in range(1, 6)
    ]


def test_the_fetch_starts_over_when_compaction_rewrites_a_copied_segment() -> None:
    transfer = Transfer().fetch()
    segments = transfer.theirs.replica.segments
    transfer.until_within(3)
    segments[3].generation = 1
    transfer.deliver_until(lambda: len(transfer.staging.chain) == 3)
    segments[1].generation = 1
    transfer.deliver_until(lambda: not transfer.staging.chain)
    assert transfer.sent[-1] == SegmentChunkRequest(GROUP, 1, 0, 0)


def test_the_fetch_keeps_its_copies_when_compaction_rewrites_a_later_segment() -> None:
    transfer = Transfer().fetch()
    transfer.until_within(3)
    transfer.theirs.replica.segments[3].generation = 1
    transfer.until_within(4, generation=1)
    assert transfer.staging.chain == [(1, 0), (2, 0), (3, 0)]
    assert transfer.sent.count(SegmentChunkRequest(GROUP, 1, 0, 0)) == 1
