"""Simulated clusters that share a bucket, and run `sealog` commands."""

from __future__ import annotations

import json
from typing import Any
from unittest.mock import patch

import pytest
from click.testing import CliRunner, Result

from broker.cli import connect
from broker.cli.main import main
from tests.simulation.tiered.world import TieredWorld
from tests.support.sim.producer import Producer, batches, fetch_one, list_offset
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import parse_header
from wire.records.encoding import iterate_records

sizes = pytest.mark.parametrize("size", [1, 3], ids=["one-node", "three-nodes"])


class Site(TieredWorld):
    """A cluster that shares the objects of `bucket_of`."""

    def __init__(self, size: int, bucket_of: Site | None = None, **config: Any) -> None:
        self.seed = bucket_of.seed + 1 if bucket_of else 1
        super().__init__(size, seed=self.seed, **{"coordinator_shards": 3, **config})
        if bucket_of is not None:
            self.bucket.objects = bucket_of.bucket.objects

    # The command's `Transport`.

    async def exchange(self, address: str, frame: bytes) -> bytes:
        members = self.cluster.members if self.is_cluster else {}
        client = self.client(
            next((node for node, one in members.items() if address.startswith(f"{one.advertised[0]}:")), None)
        )
        received = bytearray()
        client.write = lambda buffers: received.extend(b"".join(buffers))
        client.session.received(frame)
        self.until(lambda: received)
        return bytes(received[4:])

    def close(self) -> None:
        pass

    def sealog(self, *args: str, answer: str | None = None, exit_code: int = 0) -> Result:
        with patch.object(connect, "TcpTransport", lambda *_, **__: self):
            result = CliRunner().invoke(main, args, input=answer, catch_exceptions=False)
        assert result.exit_code == exit_code, result.output
        self.advance(200)
        return result

    def json(self, *args: str) -> Any:
        return json.loads(self.sealog(*args, "--json").stdout)

    def back_up(self, *args: str) -> dict[str, Any]:
        return self.json("backup", "create", *args)

    def backup_ids(self) -> list[str]:
        return [one["id"] for one in self.json("backup", "list")]

    def restore(self, *args: str) -> dict[str, str]:
        """Return each topic's state."""
        return {one["topic"]: one["state"] for one in self.json("restore", "--yes", *args)["topics"]}

    def refusal(self, *args: str) -> str:
        return self.sealog(*args, exit_code=1).stderr

    def ask_private(self, key: ApiKey, request: Any, node: int | None = None) -> Any:
        client = self.client(node)
        return client.wait(client.send_private(key, request))

    # Clients.

    def put(self, partition: int, *values: bytes, name: str = "t", producer: Producer | None = None) -> None:
        """Write one batch. A value's first byte is its key."""
        self.write(partition, *((value[:1], value) for value in values), name=name, producer=producer)

    def finish(self, producer: Producer, *, commit: bool = True) -> None:
        self.end(producer, [], commit=commit)

    def send_offset(self, producer: Producer, offset: int, *, group: str = "g", name: str = "t") -> None:
        producer.client = self.coordinator(group)
        assert producer.commit_offsets(group, {(name, 0): offset}) is ErrorCode.none

    def group_offset(self, group: str = "g", name: str = "t") -> int:
        topics = [{"name": name, "partition_indexes": [0]}]
        answer = self.coordinator(group).ask(ApiKey.OFFSET_FETCH, 7, group_id=group, topics=topics)
        return answer.topics[0].partitions[0].committed_offset

    def contents(self, name: str = "t") -> list[dict[int, bytes | None]]:
        """Return what a `read_committed` consumer gets of each partition, by offset. It must reach the end."""
        self.until(lambda: min(self.leaders(name)) >= 0)
        found = []
        for partition in range(len(self.leaders(name))):
            client, values = self.leader(partition, name), {}
            position = list_offset(client, name, partition, at=-2)
            while position < list_offset(client, name, partition):
                fetched = batches(fetch_one(client, name, position, partition, max_wait_ms=1_000).records)
                records = (
                    one
                    for data in fetched
                    if not parse_header(data).is_control
                    for one in iterate_records(data)
                )
                values |= {one.offset: one.value for one in records if one.offset >= position}
                position = parse_header(fetched[-1]).last_offset + 1
            found.append(values)
        return found

    def backup_segments(self) -> list[str]:
        return [key for key in self.bucket.names("segments", ".log") if key.startswith("backups/")]

    def tiered_segments(self) -> list[str]:
        return [key for key in self.bucket.names("segments", ".log") if key.startswith("topics/")]

    def evict(self, name: str = "t") -> None:
        """Seal a tiered topic's active segments, and wait until its records are only in the store."""
        for partition, leader in enumerate(self.leaders(name)):
            one = self.partitions(leader, name)[partition]
            if one.log.active.runs:
                self.seal(partition, name)
            self.until(lambda one=one: one.log_start_offset == one.end_offset)
