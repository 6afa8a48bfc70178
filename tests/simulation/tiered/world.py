"""One simulated broker or three with a tiered topic "t", and a model of what its consumers must read."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from broker.config.broker_config import RemoteStorageConfig
from storage.tiered import manifest as layout
from storage.tiered.manifest import Manifest
from storage.tiered.reader import RemoteLog, download, latest_commit, list_topics
from tests.simulation.cleanup.world import World
from tests.support.sim.bucket import SimBucket
from tests.support.sim.deployment import listed
from tests.support.sim.producer import Producer, read_all
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.encoding import iterate_records

TIERED = {"remote.storage.enable": "true", "local.retention.bytes": "0"}
EARLIEST, MAX_TIMESTAMP, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD = -2, -3, -4, -5, -6
GRACE_MS = 5_000
VALUE_BYTES = 9_000


@dataclass
class Written:
    value: bytes
    is_aborted: bool = False


class TieredWorld(World):
    """Every record is a batch of its own, so its offset is its position in `written`."""

    def __init__(self, size: int, *, cache_bytes: int = 4 << 20, **config: Any) -> None:
        super().__init__(
            size,
            remote_storage=RemoteStorageConfig(
                url="s3://bucket", interval_ms=100, deletion_grace_ms=GRACE_MS, cache_bytes=cache_bytes
            ),
            **config,
        )
        self.bucket: SimBucket = (self.cluster if self.is_cluster else self.single).bucket
        self.written: dict[int, list[Written]] = defaultdict(list)

    def create_tiered(self, settings: Mapping[str, object] | None = None, *, partitions: int = 2) -> None:
        self.create_topic({**TIERED, **(settings or {})}, partitions=partitions)

    def until(self, condition: Callable[[], object], max_ms: int = 60_000) -> None:
        for _ in range(max_ms // 50):
            if condition():
                return
            self.advance(50)
        raise AssertionError("the condition never came true")

    # Writing.

    def append(
        self,
        partition: int,
        count: int = 1,
        *,
        producer: Producer | None = None,
        timestamp: int | None = None,
        size_bytes: int = VALUE_BYTES,
    ) -> list[Written]:
        known = self.written[partition]
        for _ in range(count):
            value = f"{partition}/{len(known)}:".encode().ljust(size_bytes, b"x")
            self.write(partition, (None, value), producer=producer, timestamp=timestamp)
            known.append(Written(value))
        return known[-count:]

    def end(self, producer: Producer, records: list[Written], *, commit: bool) -> None:
        producer.client = self.coordinator(producer.name)
        assert producer.end(commit) is ErrorCode.none
        for record in records:
            record.is_aborted = not commit

    def append_mixture(self, rounds: int, partitions: tuple[int, ...] = (0, 1)) -> None:
        """Interleave plain, committed and aborted records."""
        producer = self.transaction()
        for number in range(rounds):
            records = []
            for partition in partitions:
                records += self.append(partition, producer=producer)
                self.append(partition)
                records += self.append(partition, 2, producer=producer)
            self.end(producer, records, commit=number % 2 == 0)

    def offload(self) -> None:
        """Seal the active segments, and wait until no replica has any record."""
        for partition in self.written:
            leader = self.partitions(self.leaders("t")[partition])[partition]
            if leader.log.active.runs:
                self.seal(partition)
        self.until(
            lambda: all(
                self.partitions(node)[partition].log_start_offset == len(records)
                for node in self.nodes
                for partition, records in self.written.items()
            )
        )

    # Reading.

    def offset(self, partition: int, timestamp: int) -> Any:
        """Return the partition's part of a ListOffsets response."""
        topics = [{"name": "t", "partitions": [{"partition_index": partition, "timestamp": timestamp}]}]
        return listed(self.leader(partition).ask(ApiKey.LIST_OFFSETS, 11, replica_id=-1, topics=topics))

    def expected(self, partition: int, start: int, end: int | None = None, *, committed: bool) -> list[bytes]:
        return [one.value for one in self.written[partition][start:end] if not (committed and one.is_aborted)]

    def assert_consumers_read(self, starts: Mapping[int, int] | None = None) -> None:
        """At both isolation levels, consumers get everything from `starts`, which is 0 by default."""
        for partition in self.written:
            start = (starts or {}).get(partition, 0)
            assert self.offset(partition, EARLIEST).offset == start
            for committed in (True, False):
                values, _ = read_all(self.leader(partition), "t", partition, committed=committed)
                assert _ids(values) == _ids(self.expected(partition, start, committed=committed))
                assert values == self.expected(partition, start, committed=committed)

    def intact_bucket(self) -> SimBucket:
        """Return a view of the bucket without its faults."""
        view = SimBucket()
        view.objects = self.bucket.objects
        return view

    def manifest(self) -> Manifest:
        (found,) = list_topics(self.intact_bucket())
        return found

    def assert_bucket_matches(self) -> None:
        """A reader of the bucket alone gets what a read_committed consumer gets, between the manifest's offsets."""
        store = self.intact_bucket()
        for manifest in list_topics(store):
            for partition, state in enumerate(manifest.partitions):
                values = [
                    record.value
                    for entry, _ in RemoteLog(store, manifest).segments(partition)
                    for found in download(
                        store,
                        manifest.directory,
                        entry.name,
                        partition,
                        state.start,
                        state.end,
                        committed=True,
                    )
                    for batch in found.batches
                    for record in iterate_records(batch.data)
                ]
                assert _ids(values) == _ids(self.expected(partition, state.start, state.end, committed=True))
        assert self.bucket.overwritten == []

    def garbage(self) -> set[str]:
        """Return the keys that the current manifest does not need."""
        store, manifest = self.intact_bucket(), self.manifest()
        directory, name = manifest.directory, latest_commit(store, manifest.directory)
        needed = {layout.commit_key(directory, name), layout.manifest_key(directory, name)}
        for entry in RemoteLog(store, manifest).walk(lambda _: True):
            needed |= {layout.entry_key(directory, entry), layout.data_key(directory, entry.name)}
        return set(store.objects) - needed

    def problems(self) -> set[str]:
        monitors = [self.node(node).monitor for node in self.nodes]
        for monitor in monitors:
            monitor.check()
        return {problem.kind for monitor in monitors for problem in monitor.problems.active}


def _ids(values: list[Any]) -> list[bytes]:
    """Shorten values for readable failures."""
    return [value.partition(b":")[0] for value in values]
