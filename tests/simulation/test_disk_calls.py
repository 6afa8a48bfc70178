"""The inventory of the disk calls that a serving node makes on its event loop.

A new call fails these tests. Move it off the loop, or add it here and to docs/design.md, "Waiting for the disk".
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from storage.io.disk import Disk, File
from tests.simulation.engine.knobs import turned
from tests.support.sim.deployment import NODE_COUNTS, Deployment
from tests.support.sim.disk import SimDisk, SimFile
from tests.support.sim.node import batch
from tests.support.sim.producer import Producer
from wire.admin import layouts
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.encoding import Record, build_batch

OFF_THE_LOOP = {
    *("start_flush", "start_flush_dir", "start_remove", "start_load"),
    *("pread_cached", "will_read", "append", "when_written", "is_behind"),
}
LOOK_UPS = {"open_readonly", "exists", "list", "size", "space", "close", "memory", "oldest_operations"}
"""These need no file content. They are not pinned."""
PINNED = {
    SimDisk: ("open", "make_dir", "remove", "remove_dir", "rename", "link", "flush_dir"),
    SimFile: ("pread", "pwritev", "drain", "allocate", "truncate", "flush"),
}

REPLACED = {"open", "pwritev", "rename"}
INVENTORY = {
    "disk-probe": {"open", "remove", "allocate", "truncate"},
    "raft/loss-record.*": {"pwritev"},
    "raft/hard-states": {"pwritev"},
    "raft/metadata/*.ckpt": {"remove"},
    "raft/metadata/*.seg": {"open", "allocate", "pwritev", "drain", "truncate"},
    "ranges/*": {"make_dir", "remove_dir"},
    "ranges/*/*.ckpt": {"remove"},
    "ranges/*/*.ckpt.tmp": REPLACED | {"remove"},
    "ranges/*/*.seg": {"open", "allocate", "pwritev", "drain", "truncate", "link"},
    "ranges/*/*.settled.tmp": REPLACED,
    "ranges/*/ancestors.tmp": REPLACED,
    "ranges/*/compacted.tmp": REPLACED,
    "ranges/*/log-starts.tmp": REPLACED,
}
"""The allowed calls, by kind of file. No flush and no read that misses the page cache is among them."""


@pytest.fixture(autouse=True)
def frequent_checkpoints() -> Iterator[None]:
    with turned({"checkpoint_bytes": 20_000}):
        yield


class Inventory:
    """Records the `PINNED` calls of the broker's code, and a read only if it misses the page cache."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls: dict[str, set[str]] = {}
        for owner, names in PINNED.items():
            for name in names:
                monkeypatch.setattr(owner, name, self._recording(name, getattr(owner, name)))

    def _recording(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(target: Any, *args: Any, **options: Any) -> Any:
            if _is_called_on_the_loop() and (name != "pread" or target._is_cold(*args)):
                path = target.path if isinstance(target, SimFile) else args[0]
                self.calls.setdefault(re.sub(r"\d[\da-f.-]*(?=[./]|$)", "*", path), set()).add(name)
            return method(target, *args, **options)

        return call


def _is_called_on_the_loop() -> bool:
    """The simulated disk calls itself for background work, and a real node runs compaction jobs in another process."""
    frame: Any = sys._getframe(2)
    modules = []
    while frame is not None:
        modules.append(frame.f_globals["__name__"])
        frame = frame.f_back
    return not modules[0].startswith("tests.") and "storage.cleanup.compaction_rewrite" not in modules


def disks(brokers: Deployment) -> list[SimDisk]:
    return [brokers.disk(node) for node in brokers.nodes]


def rest(brokers: Deployment, duration_ms: int) -> None:
    """Let the background work finish, and then drop the files of all ranges from the page cache."""
    brokers.scheduler.advance(duration_ms)
    for disk in disks(brokers):
        for name in disk.list("ranges"):
            disk.evict(f"ranges/{name}")


def transact(brokers: Deployment, count: int, value: bytes) -> None:
    producer = Producer(brokers.coordinator("p"), "p")
    assert producer.init() is ErrorCode.none
    coordinator, leader = producer.client, brokers.leader()
    for _ in range(count):
        producer.client = leader
        assert producer.send("t", {0: [value]}) == {0: ErrorCode.none}
        producer.client = coordinator
        assert producer.end() is ErrorCode.none


def change_layout(brokers: Deployment, request: layouts.Request) -> None:
    client = brokers.client()
    assert not client.wait(client.send_private(ApiKey.SEALOG_LAYOUT, request)).error


def test_every_method_of_the_disk_is_classified() -> None:
    methods = {name for one in (Disk, File) for name in vars(one) if not name.startswith("_")}
    assert methods == OFF_THE_LOOP.union(LOOK_UPS, *PINNED.values())


@pytest.mark.parametrize("nodes", NODE_COUNTS)
def test_a_serving_node_makes_only_the_known_calls(nodes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    brokers = Deployment(
        nodes,
        segment_bytes=1 << 16,
        coordinator_segment_bytes=1 << 10,
        snapshot_log_bytes=2048,
        retention_check_interval_ms=1_000,
        compaction_interval_ms=1_000,
        scrub_bytes_per_second=1 << 30,
    )
    brokers.add_topic("t", 2)
    inventory = Inventory(monkeypatch)

    # Rolls, footers and sidecars, and compaction.
    transact(brokers, 8, bytes(30_000))
    brokers.add_topic("keys", cleanup_policy="compact")
    for _ in range(8):
        records = build_batch([Record(b"key", bytes(30_000), timestamp=brokers.scheduler.now_ms())])
        assert brokers.produce("keys", records).error_code is ErrorCode.none
    rest(brokers, 3_000)

    # Consumers and the scrubber, on cold files.
    assert len(brokers.batches("t")) == 8
    assert brokers.list_offset("t", 0).offset == 0
    rest(brokers, 0)
    rest(brokers, 11_000)

    # The log start moves twice, so that there is a `log-starts` file to read.
    for offset in (3, 5):
        topics = [{"name": "t", "partitions": [{"partition_index": 0, "offset": offset}]}]
        response = brokers.leader().ask(ApiKey.DELETE_RECORDS, 2, topics=topics, timeout=30_000)
        assert response.topics[0].partitions[0].low_watermark == offset
        rest(brokers, 2_000)

    for request in (layouts.Split(topic="t", at=(1,)), layouts.Merge(topic="t", first=0, last=1)):
        change_layout(brokers, request)
        rest(brokers, 3_000)

    # A topic is deleted while it has unflushed writes.
    for disk in disks(brokers):
        disk.flush_delay_ms = lambda path: 500 if path.endswith(".seg") else 1
    brokers.produce("t", batch(b"x"), acks=1)
    response = brokers.client().ask(ApiKey.DELETE_TOPICS, 5, topic_names=["t"], timeout=30_000)
    assert response.responses[0].error_code is ErrorCode.none
    brokers.scheduler.advance(5_000)

    allowed = INVENTORY
    new = {
        (kind, one)
        for kind, calls in inventory.calls.items()
        for one in calls.difference(allowed.get(kind, ()))
    }
    assert sorted(new) == []
    assert inventory.calls.keys() == allowed.keys(), "the scenario must reach every kind of file"
