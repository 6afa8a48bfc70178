"""Topic settings and topic names behave as in Apache Kafka. tests/system/compare checks the values against Kafka."""

from __future__ import annotations

import pytest

from broker.config.topic_names import RESERVED
from tests.simulation.cleanup.world import World
from tests.support.sim.admin import BROKER, SET, TOPIC, change, delete_records, describe
from tests.support.sim.deployment import Deployment
from tests.support.sim.node import batch
from tests.support.sim.producer import produce_fields
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.encoding import Record, build_batch

SPELLINGS = {
    "cleanup.policy": (" delete, compact ,delete", "delete,compact"),
    "compression.type": (" lz4", "lz4"),
    "min.insync.replicas": ("+02", "2"),
    "min.cleanable.dirty.ratio": ("1e-4d", "1.0E-4"),
    "max.message.bytes": ("2147483647", "2147483647"),
    "retention.bytes": ("-5", "-5"),
    "unclean.leader.election.enable": ("FALSE", "false"),
    "leader.replication.throttled.replicas": ("0:1, 1:2", "0:1,1:2"),
    "local.retention.ms": ("-2", "-2"),
    "internal.segment.bytes": ("100", "100"),
}


def test_settings_are_stored_in_their_canonical_spelling(brokers: Deployment) -> None:
    assert (
        brokers.create("t", settings={name: sent for name, (sent, _) in SPELLINGS.items()}) is ErrorCode.none
    )
    brokers.restart()
    for node in brokers.nodes:
        shown = describe(brokers.client(node), TOPIC, "t")
        assert {name: shown[name].value for name in SPELLINGS} == {
            name: canonical for name, (_, canonical) in SPELLINGS.items()
        }


@pytest.mark.parametrize("policy", ["delete, compact", "compact ,delete"])
def test_both_cleanup_policies_apply_when_written_with_a_blank(brokers: Deployment, policy: str) -> None:
    brokers.create("t", settings={"cleanup.policy": policy})
    assert brokers.produce("t", batch(b"no key")).error_code is ErrorCode.invalid_record
    keyed = build_batch([Record(b"key", b"value", timestamp=1_700_000_000_000)])
    assert brokers.produce("t", keyed).error_code is ErrorCode.none
    leader = brokers.client(brokers.leaders("t")[0])
    assert delete_records(leader, "t", {0: 1}) == {0: (ErrorCode.none, 1)}


def test_broker_defaults_are_parsed_like_topic_settings(brokers: Deployment) -> None:
    brokers.create("t")
    changes = [
        ("log.cleanup.policy", SET, "compact, delete"),
        ("log.retention.ms", SET, " +05"),
        ("min.insync.replicas", SET, "2"),
        ("compression.type", SET, "zstd "),
    ]
    assert change(brokers.client(), BROKER, "", changes)[0] is ErrorCode.none
    assert (
        change(brokers.client(), BROKER, "", [("compression.type", SET, "zip")])[0]
        is ErrorCode.invalid_config
    )
    brokers.advance(100)
    shown = describe(brokers.client(), TOPIC, "t")
    names = "cleanup.policy", "retention.ms", "min.insync.replicas", "compression.type"
    assert [shown[name].value for name in names] == ["compact,delete", "5", "2", "zstd"]


def test_contradictory_compaction_lags_are_refused(brokers: Deployment) -> None:
    lags = {"min.compaction.lag.ms": "10", "max.compaction.lag.ms": "5"}
    assert brokers.create("t", settings=lags) is ErrorCode.invalid_config
    assert brokers.create("t", settings={"min.compaction.lag.ms": "10"}) is ErrorCode.none
    code, _ = change(brokers.client(), TOPIC, "t", [("max.compaction.lag.ms", SET, "5")])
    assert code is ErrorCode.invalid_config


@pytest.mark.parametrize("name", sorted(RESERVED))
def test_internal_topic_names_are_reserved(brokers: Deployment, name: str) -> None:
    assert brokers.create(name) is ErrorCode.invalid_topic_exception
    for node in brokers.nodes:
        assert brokers.metadata(name, node, auto_create=True).error_code is ErrorCode.invalid_topic_exception
        answer = brokers.client(node).ask(ApiKey.PRODUCE, 9, **produce_fields(name, {0: batch(b"x")}))
        assert answer.responses[0].partition_responses[0].error_code is ErrorCode.unknown_topic_or_partition
        assert brokers.metadata(name, node).error_code is ErrorCode.unknown_topic_or_partition


@pytest.mark.parametrize("name", ["with space", "..", "a" * 250])
def test_an_illegal_name_is_invalid_rather_than_unknown(brokers: Deployment, name: str) -> None:
    for node in brokers.nodes:
        for auto_create in (False, True):
            found = brokers.metadata(name, node, auto_create=auto_create)
            assert found.error_code is ErrorCode.invalid_topic_exception
        answer = brokers.client(node).ask(
            ApiKey.DESCRIBE_TOPIC_PARTITIONS,
            0,
            topics=({"name": name},),
            response_partition_limit=10,
            cursor=None,
        )
        assert answer.topics[0].error_code is ErrorCode.invalid_topic_exception


@pytest.mark.parametrize("size", [1, 3])
def test_the_longest_topic_name_fits_in_file_names(size: int) -> None:
    world = World(size)
    names = ["x" * 248 + last for last in "ab"]
    for name in names:
        world.create_topic({}, name=name)
        world.write(0, (b"k", name.encode()), name=name)
    world.restart()
    for name in names:
        assert world.read(0, name=name) == [(b"k", name.encode())]
        for node in world.nodes:
            for directory in world.directories(node, name):
                assert max(map(len, [*directory.split("/"), *world.disk(node).list(directory)])) <= 255
