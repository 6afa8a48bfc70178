"""One simulated broker or three, with topics whose partitions all share their segments."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from storage.log.sealed import NotSealed, SealedSegment
from storage.recovery.check import check_directory
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.support.sim.admin import SET, TOPIC, change
from tests.support.sim.deployment import Deployment
from tests.support.sim.layout import start_split
from tests.support.sim.producer import Producer, batches, fetch_one, list_offset, produce_fields
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import TRANSACTIONAL_BIT, parse_header
from wire.records.encoding import Record, build_batch, iterate_records

INTERVAL_MS = 500
SEGMENT_BYTES = 1 << 16
Pair = tuple[bytes | None, bytes | None]


class World(Deployment):
    """Retention and compaction run every `INTERVAL_MS`. Methods work on the topic "t" unless told otherwise."""

    def __init__(self, size: int, **config: Any) -> None:
        defaults = {
            "segment_bytes": SEGMENT_BYTES,
            "retention_check_interval_ms": INTERVAL_MS,
            "compaction_interval_ms": INTERVAL_MS,
        }
        super().__init__(size, **(defaults | config))

    def create_topic(self, settings: Mapping[str, object], *, partitions: int = 2, name: str = "t") -> None:
        """Create a topic with one range: partitions with the same assignment are placed together."""
        texts = {key: str(value) for key, value in settings.items()}
        assert self.create(name, assignment=[self.nodes] * partitions, settings=texts) is ErrorCode.none
        self.advance(500)
        assert len({id(partition.log) for partition in self.partitions(0, name)}) == 1

    def alter(self, settings: Mapping[str, object]) -> None:
        changes = [(key, SET, str(value)) for key, value in settings.items()]
        assert change(self.client(), TOPIC, "t", changes)[0] is ErrorCode.none
        self.advance(100)

    def split(self, at: int) -> None:
        if self.is_cluster:
            layout(self.cluster, "split", "t", at=(at,))
        else:
            start_split(self.single, at).done()
        self.advance(3_000)
        assert self.partitions(0)[at].log is not self.partitions(0)[at - 1].log

    # Internals.

    def directories(self, node: int, name: str = "t") -> list[str]:
        return sorted({partition.log.directory for partition in self.partitions(node, name)})

    def paths(self, node: int, suffix: str = ".seg") -> list[str]:
        listed = (
            f"{folder}/{name}" for folder in self.directories(node) for name in self.disk(node).list(folder)
        )
        return [path for path in listed if path.endswith(suffix)]

    def sealed(self, node: int) -> Iterator[SealedSegment]:
        for path in self.paths(node):
            try:
                with SealedSegment(self.disk(node), path) as segment:
                    yield segment
            except NotSealed:
                continue

    def sealed_bytes(self, node: int) -> int:
        return sum(segment.size_bytes for segment in self.sealed(node))

    def is_on_disk(self, text: bytes) -> bool:
        return any(text in self.disk(node).content(path) for node in self.nodes for path in self.paths(node))

    def assert_files_are_valid(self) -> None:
        """Run `sealog check` on every node's files."""
        for node in self.nodes:
            for directory in self.directories(node):
                findings = list(check_directory(self.disk(node), directory))
                assert findings
                assert [finding for finding in findings if finding.status != "ok"] == []

    def seal(self, partition: int = 0, name: str = "t") -> None:
        log = self.partitions(self.leaders(name)[partition], name)[partition].log
        parent = log.active
        assert log.roll()
        self.scheduler.run_until(lambda: parent.state == "SEALED")

    # Clients.

    def transaction(self, transactional_id: str = "tx") -> Producer:
        producer = Producer(self.coordinator(transactional_id), transactional_id, timeout_ms=600_000)
        assert producer.init() is ErrorCode.none
        return producer

    def write(
        self,
        partition: int,
        *pairs: Pair,
        timestamp: int | None = None,
        producer: Producer | None = None,
        name: str = "t",
    ) -> None:
        """Write one batch of (key, value) pairs."""
        timestamp = self.scheduler.now_ms() if timestamp is None else timestamp
        identity: dict[str, Any] = {}
        if producer is not None:
            sequence = producer.sequences.get((name, partition), 0)
            producer.sequences[name, partition] = sequence + len(pairs)
            identity = {
                "producer_id": producer.producer_id,
                "producer_epoch": producer.epoch,
                "base_sequence": sequence,
                "attributes": TRANSACTIONAL_BIT,
            }
        data = build_batch([Record(key, value, timestamp=timestamp) for key, value in pairs], **identity)
        fields = produce_fields(name, {partition: data}, transactional_id=producer.name if producer else None)
        answer = self.leader(partition, name).ask(ApiKey.PRODUCE, 12, **fields)
        assert answer.responses[0].partition_responses[0].error_code is ErrorCode.none

    def fill(self, partition: int, size_bytes: int) -> None:
        for _ in range(size_bytes // 16_000):
            self.write(partition, (b"filler", b"x" * 16_000))

    def delete_records(self, partition: int, offset: int) -> None:
        wanted = {"name": "t", "partitions": ({"partition_index": partition, "offset": offset},)}
        answer = self.leader(partition).ask(ApiKey.DELETE_RECORDS, 2, topics=(wanted,), timeout=30_000)
        assert answer.topics[0].partitions[0].error_code is ErrorCode.none

    def log_start(self, partition: int) -> int:
        """Return the log start offset that the leader reports, which every replica must have too."""
        offset = list_offset(self.leader(partition), "t", partition, at=-2)
        assert {self.partitions(node)[partition].log_start_offset for node in self.nodes} == {offset}
        return offset

    def read(self, partition: int, *, committed: bool = True, name: str = "t") -> list[Pair]:
        """Return what a consumer reads from the leader. Every replica must have the same records."""
        self.advance(50)  # Followers learn the commit index with the next heartbeat.
        for _ in range(10):  # They see a commit with its Outcomes entry, which is lazy.
            if len({self.partitions(node, name)[partition].last_stable_offset for node in self.nodes}) > 1:
                self.advance(50)
        client = self.leader(partition, name)
        start = position = list_offset(client, name, partition, at=-2)
        end = list_offset(client, name, partition, committed=committed)
        found: list[Pair] = []
        while position < end:
            fetched = batches(fetch_one(client, name, position, partition, committed=committed).records)
            found += _pairs(fetched, position)
            position = parse_header(fetched[-1]).last_offset + 1
        for node in self.nodes:
            replica = self.partitions(node, name)[partition]
            local = replica.fetch(start, read_committed=committed, max_bytes=1 << 26, at_least_one=True)
            assert _pairs([bytes(data) for data in local.records], start) == found, f"node {node}"
        return found


def _pairs(fetched: list[bytes], position: int) -> list[Pair]:
    assert all(parse_header(data).record_count for data in fetched), "clients cannot handle empty batches"
    return [
        (record.key, record.value)
        for data in fetched
        if not parse_header(data).is_control
        for record in iterate_records(data)
        if record.offset >= position
    ]
