"""Compaction on three real processes, each with its own worker, with stock clients, kills and a node that was down."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path

import msgpack
import pytest
from click.testing import CliRunner
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from broker.cli.main import main
from broker.config.topic_names import SHARDS_TOPIC
from storage.segment.format import HEADER_BLOCK_BYTES, CorruptLog, decode_header_block, segment_name
from tests.system.cluster.harness.brokers import Brokers
from tests.system.cluster.test_retention import WAIT_LIMIT_S, wait_until
from tests.system.cluster.test_split_merge import asked
from tests.system.crash.isolated import isolated

KEYS = 40
PARTITIONS = 2
TABLE = {
    "cleanup.policy": "compact",
    "min.cleanable.dirty.ratio": "0.01",
    "segment.bytes": "65536",
    "delete.retention.ms": "600000",
}


class CompactingBrokers(Brokers):
    config = "compaction_interval_ms = 200\nretention_check_interval_ms = 300\n"


def write(brokers, table, rounds, *, transactional):
    """Write all keys in rounds, deleting some. Aborted transactions are interleaved with committed ones."""
    config = {
        "bootstrap.servers": brokers.bootstrap,
        "enable.idempotence": True,
        "compression.type": "zstd",
        "batch.size": 10_000,
    }
    if transactional:
        config["transactional.id"] = "writer"
    producer = Producer(config)
    if transactional:
        producer.init_transactions(WAIT_LIMIT_S)
    for number in range(rounds):
        aborted = transactional and number % 3 == 1
        if transactional:
            producer.begin_transaction()
        for key in range(KEYS):
            value = None if (number + key) % 9 == 0 else b"%d.%d." % (key, len(table)) + os.urandom(400)
            name = b"key-%d" % key
            if aborted:
                producer.produce("table", b"aborted", name, partition=key % PARTITIONS)
            else:
                table[name] = value
                producer.produce("table", value, name, partition=key % PARTITIONS)
            producer.poll(0)
        if transactional:
            (producer.abort_transaction if aborted else producer.commit_transaction)(WAIT_LIMIT_S)
    assert producer.flush(WAIT_LIMIT_S) == 0


def read(brokers):
    """Read the topic and return (record count, latest value per key)."""
    consumer = Consumer(
        {
            "bootstrap.servers": brokers.bootstrap,
            "group.id": "reader",
            "enable.partition.eof": True,
            "isolation.level": "read_committed",
            "check.crcs": True,
        }
    )
    consumer.assign([TopicPartition("table", number, 0) for number in range(PARTITIONS)])
    count, table, ended = 0, {}, set()
    try:
        while len(ended) < PARTITIONS:
            message = consumer.poll(WAIT_LIMIT_S)
            assert message is not None, "the end was never reached"
            error = message.error()
            if error is not None:
                assert error.code() == KafkaError._PARTITION_EOF, error
                ended.add(message.partition())
                continue
            count += 1
            table[message.key()] = message.value()
        return count, {key: value for key, value in table.items() if value is not None}
    finally:
        consumer.close()


def expected(table):
    return {key: value for key, value in table.items() if value is not None}


def wait_for_table(brokers, table):
    """A leader learns the outcome of a transaction shortly after the commit, or after its own election."""
    wait_until(lambda: read(brokers)[1] == expected(table), "the topic does not have the latest values")


def generations(brokers, node):
    return sum(path.name.count(".") == 2 for path in brokers.range_files(node))


def through_compaction(folder):
    with CompactingBrokers(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        admin.create_topics([NewTopic("table", PARTITIONS, 3, config=TABLE)])["table"].result(WAIT_LIMIT_S)
        table = {}
        write(brokers, table, 12, transactional=True)
        write(brokers, table, 30, transactional=False)
        wait_until(
            lambda: all(generations(brokers, node) > 1 for node in brokers.nodes), "nothing is compacted"
        )
        wait_until(lambda: read(brokers)[0] < 16 * KEYS, "too much is left")
        assert read(brokers)[1] == expected(table)

        away = (brokers.leader() + 1) % 3
        brokers.kill(away)
        write(brokers, table, 20, transactional=False)
        others = [node for node in brokers.nodes if node != away]
        wait_until(lambda: read(brokers)[0] < 20 * KEYS, "too much is left")
        assert read(brokers)[1] == expected(table)
        brokers.launch(away)
        brokers.leader()
        wait_until(lambda: "installed a peer's segments" in brokers.log(away), "it was to fetch segments")
        # Make the node serve from its own data.
        for node in others[:1]:
            brokers.kill(node)
        write(brokers, table, 2, transactional=True)
        wait_for_table(brokers, table)
        brokers.launch(others[0])
        brokers.leader()
    are_well(brokers, folder)


def are_well(brokers, folder):
    """Check the files that the nodes left on disk."""
    for node in brokers.nodes:
        root = str(folder / str(node))
        checked = CliRunner().invoke(main, ["check", root])
        assert checked.exit_code == 0, checked.output
        assert "ok" in checked.output
        shards = CliRunner().invoke(main, ["dump", f"{root}/{SHARDS_TOPIC}", "--json", "--records"])
        assert shards.exit_code == 0, shards.output[-2000:]
        of_shards = {
            Path(item["path"]).parent
            for item in map(json.loads, shards.output.splitlines())
            if "path" in item
        }
        for one in set((folder / str(node) / "ranges").iterdir()) - of_shards:
            dumped = CliRunner().invoke(main, ["dump", str(one), "--json"])
            assert dumped.exit_code == 0, dumped.output[-2000:]
            kinds = {json.loads(line)["kind"] for line in dumped.output.splitlines()}
            assert {"segment", "batch", "entry"} <= kinds


@pytest.mark.soak  # By default, a simulated cluster covers this.
def test_compaction_keeps_the_last_values_on_three_nodes(tmp_path):
    isolated(through_compaction, tmp_path)


def rewritten_before(brokers, node, *, or_looked_at=False):
    """Return the ranges whose inherited segments compaction has rewritten.

    With `or_looked_at`, include ranges that needed no rewrite because their files came from another node.
    """
    found = set()
    for path in brokers.range_files(node, "compacted"):
        try:
            # Skip the CRC. The file is replaced atomically by a rename.
            names = msgpack.unpackb(path.read_bytes()[4:])
        except FileNotFoundError:
            continue  # the range was deleted meanwhile
        group = int(path.parent.name)
        for number, generation, cleaned_ms, *_, listed in names:
            is_done = cleaned_ms is not None if or_looked_at else generation > listed
            if number >> 32 != group and is_done:
                found.add(group)
    return found


def is_joined(path):
    """Return whether the file was merged from several segments."""
    # On a running node a file may vanish or have an incomplete header block. `are_well` checks for damage.
    with contextlib.suppress(FileNotFoundError, CorruptLog), path.open("rb") as file:
        return len(decode_header_block(file.read(HEADER_BLOCK_BYTES), path.name).ids) > 1
    return False


def has_finished_a_join(brokers, node, group):
    """The output of a running job does not count, because a split or a kill discards it."""
    (listing,) = (path for path in brokers.range_files(node, "compacted") if int(path.parent.name) == group)
    names = msgpack.unpackb(listing.read_bytes()[4:])
    return any(
        is_joined(listing.with_name(segment_name(number, generation))) for number, generation, *_ in names
    )


def through_splits_and_merges(folder):
    """Split and merge before and after compaction, with a node down during one of the changes."""
    with CompactingBrokers(folder) as brokers:
        admin = AdminClient({"bootstrap.servers": brokers.bootstrap})
        config = {**TABLE, "segment.ms": "1500", "delete.retention.ms": "3000"}
        admin.create_topics([NewTopic("table", PARTITIONS, 3, config=config)])["table"].result(WAIT_LIMIT_S)
        table = {}
        write(brokers, table, 9, transactional=True)
        # The range may not have been compacted yet.
        assert len(asked(brokers, lambda client: client.merge("table", 0, 1)).ranges) == 1
        write(brokers, table, 30, transactional=False)
        wait_until(
            lambda: all(rewritten_before(brokers, node) for node in brokers.nodes), "nothing is compacted"
        )
        wait_until(lambda: read(brokers)[0] < 8 * KEYS, "too much is left")
        assert read(brokers)[1] == expected(table)
        (merged,) = rewritten_before(brokers, 0)
        # A split or a kill cancels a running join, and later there may be too few small segments for another.
        wait_until(
            lambda: all(has_finished_a_join(brokers, node, merged) for node in brokers.nodes),
            "no segments were joined",
        )

        assert len(asked(brokers, lambda client: client.split("table", (1,))).ranges) == 2
        away = (brokers.leader() + 1) % 3
        brokers.kill(away)
        write(brokers, table, 9, transactional=True)
        write(brokers, table, 12, transactional=False)
        others = [node for node in brokers.nodes if node != away]
        wait_until(
            lambda: all(len(rewritten_before(brokers, node) - {merged}) == 2 for node in others),
            "what came before is not compacted in both ranges",
        )
        assert read(brokers)[1] == expected(table)
        brokers.launch(away)
        brokers.leader()
        wait_until(
            lambda: len(rewritten_before(brokers, away, or_looked_at=True) - {merged}) == 2,
            "it does not compact what came before",
        )
        brokers.kill(others[0])
        write(brokers, table, 2, transactional=True)
        wait_for_table(brokers, table)
        brokers.launch(others[0])
        brokers.leader()
        assert len(asked(brokers, lambda client: client.merge("table", 0, 1)).ranges) == 1
        assert read(brokers)[1] == expected(table)
        wait_until(lambda: read(brokers)[0] < 8 * KEYS, "too much is left")
        wait_until(
            lambda: all(any(map(is_joined, brokers.range_files(node))) for node in brokers.nodes),
            "a joined segment is gone",
        )
        for node in brokers.nodes:
            brokers.kill(node)
        for node in brokers.nodes:
            brokers.launch(node)
        brokers.leader()
        wait_for_table(brokers, table)
    are_well(brokers, folder)


@pytest.mark.soak
def test_compaction_keeps_the_last_values_across_splits_and_merges(tmp_path):
    isolated(through_splits_and_merges, tmp_path)
