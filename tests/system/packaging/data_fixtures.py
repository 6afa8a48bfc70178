"""Writes small data directories of the current release, which all later releases must be able to open.

    python -m tests.system.packaging.data_fixtures

Run it once for each release, and commit the two new archives in data/. Never replace the archives of a published
release. Each archive holds the data directories and `expected.json`, which is what clients saw before the brokers
stopped.
"""

from __future__ import annotations

import json
import tarfile
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    ConfigResource,
    NewTopic,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from bench.systems.admin_clients import LayoutClient
from tests.support.broker_process import CHECKOUT, BrokerProcess
from tests.system.cluster.harness.brokers import Brokers
from tests.system.operations.site import TIMEOUT_S, until

DATA = Path(__file__).with_name("data")
MODES = ("single", "cluster")
PARTITIONS = {"orders": 4, "prices": 1}
GROUP = "billing"
UNFINISHED = "unfinished"
"""The transactional id whose transaction is open in the archives."""

CONFIG = """
# Nothing may expire, however old the archive is.
offsets_retention_minutes = 100_000_000
transactional_id_expiration_ms = 6_000_000_000_000
election_timeout_ms = 2000
"""
_WRITER_CONFIG = "snapshot_log_bytes = 2048\ncompaction_interval_ms = 200\n"


@contextmanager
def brokers(directory: Path, mode: str, config: str = CONFIG) -> Iterator[str]:
    """Run a single broker or three nodes on the data directories in `directory`, and yield the bootstrap address."""
    if mode == "single":
        (directory / "config.toml").write_text(config)
        with BrokerProcess(directory / "0", args=["--config", str(directory / "config.toml")]) as broker:
            yield broker.address
            broker.sigterm()
            assert "Traceback" not in broker.log_tail()
    else:
        cluster = Brokers(directory)
        cluster.config = config
        with cluster:
            yield cluster.bootstrap
            # The other two nodes are killed, so an archive has directories of both kinds.
            assert cluster.terminate(0) == 0


def transactional_producer(bootstrap: str, name: str) -> Producer:
    """Return an initialized producer. This aborts any open transaction of that id."""
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": name, "log_level": 0})
    producer.init_transactions(TIMEOUT_S)
    return producer


def write(producer: Producer, label: str) -> None:
    """Write one record to each partition of `orders`."""
    errors: list[KafkaError | None] = []
    for index in range(PARTITIONS["orders"]):
        producer.produce(
            "orders",
            label,
            f"key {index}",
            index,
            lambda error, _: errors.append(error),
            headers={"h": label},
        )
    producer.flush(TIMEOUT_S)
    assert errors == [None] * PARTITIONS["orders"]


def _consumer(bootstrap: str) -> Consumer:
    return Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": GROUP,
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "isolation.level": "read_committed",
            "fetch.wait.max.ms": 10,
            "check.crcs": True,
            "log_level": 0,
        }
    )


def read(bootstrap: str, topic: str) -> list[list[Any]]:
    """Return [partition, offset, key, value, timestamp] of each committed record, in order."""
    records, unread = [], set(range(PARTITIONS[topic]))
    with closing(_consumer(bootstrap)) as consumer:
        consumer.assign([TopicPartition(topic, index, -2) for index in unread])
        while unread:
            one = consumer.poll(TIMEOUT_S)
            assert one is not None, f"no end of {topic} {unread}"
            if one.error() is None:
                key, value = one.key().decode(), one.value().decode()
                records.append([one.partition(), one.offset(), key, value, one.timestamp()[1]])
            else:
                assert one.error().code() == KafkaError._PARTITION_EOF, one.error()
                unread.discard(one.partition())
    return sorted(records)


def observe(bootstrap: str) -> dict[str, Any]:
    """Return what clients see of the stored state."""
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    records = {topic: read(bootstrap, topic) for topic in PARTITIONS}
    (settings,) = admin.describe_configs([ConfigResource("topic", "prices")]).values()
    with closing(_consumer(bootstrap)) as consumer:
        offsets = consumer.committed([TopicPartition("orders", index) for index in (0, 1)], TIMEOUT_S)
    return {
        "cluster_id": admin.list_topics(timeout=TIMEOUT_S).cluster_id,
        "records": records,
        "cleanup.policy": settings.result(TIMEOUT_S)["cleanup.policy"].value,
        "offsets": [one.offset for one in offsets],
        "users": sorted(admin.describe_user_scram_credentials().result(TIMEOUT_S)),
    }


def _fill(bootstrap: str) -> dict[str, Any]:
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    compacted = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"}
    user = UserScramCredentialUpsertion(
        "alice", ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096), b"secret"
    )
    created = admin.create_topics([NewTopic("orders", 4), NewTopic("prices", 1, config=compacted)])
    for future in [*created.values(), *admin.alter_user_scram_credentials([user]).values()]:
        future.result(TIMEOUT_S)
    plain = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "compression.type": "zstd"})
    shop = transactional_producer(bootstrap, "shop")

    def write_all_kinds(label: str) -> None:
        write(plain, f"plain {label}")
        for outcome, end in (("aborted", shop.abort_transaction), ("committed", shop.commit_transaction)):
            shop.begin_transaction()
            write(shop, f"{outcome} {label}")
            end(TIMEOUT_S)

    for price in range(3):
        plain.produce("prices", str(price), "apple")
    write_all_kinds("before the split")
    with LayoutClient(bootstrap.split(",")[0]) as layout:
        layout.seal("prices", 0)
        layout.split("orders", [3])
        write_all_kinds("before the seal")
        layout.seal("orders", 0)
    write_all_kinds("in the active segment")
    for future in admin.delete_records([TopicPartition("orders", 0, 1)]).values():
        future.result(TIMEOUT_S)
    with closing(_consumer(bootstrap)) as consumer:
        consumer.commit(offsets=[TopicPartition("orders", 0, 2)], asynchronous=False)
        shop.begin_transaction()
        shop.send_offsets_to_transaction([TopicPartition("orders", 1, 3)], consumer.consumer_group_metadata())
        shop.commit_transaction(TIMEOUT_S)
    until(lambda: len(read(bootstrap, "prices")) == 1, "compaction")

    expected = observe(bootstrap)
    assert len(expected["records"]["orders"]) == 3 * 2 * 4 - 1
    assert not [record for record in expected["records"]["orders"] if "aborted" in record[3]]
    assert (expected["offsets"], expected["users"]) == ([2, 3], ["alice"])
    unfinished = transactional_producer(bootstrap, UNFINISHED)
    unfinished.begin_transaction()
    write(unfinished, "never committed")
    return expected


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def main() -> None:
    version = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]["version"]
    for mode in MODES:
        with tempfile.TemporaryDirectory() as temporary:
            directory = Path(temporary)
            with brokers(directory, mode, CONFIG + _WRITER_CONFIG) as bootstrap:
                (directory / "expected.json").write_text(json.dumps(_fill(bootstrap), indent=1))
            with tarfile.open(DATA / f"{version}-{mode}.tar.xz", "w:xz") as archive:
                for path in sorted(directory.iterdir()):
                    if path.is_dir() or path.name == "expected.json":
                        archive.add(path, path.name, filter=_without_owner)
        print(f"Wrote {archive.name}")


if __name__ == "__main__":
    main()
