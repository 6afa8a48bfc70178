"""Topic patterns, the hash of a group's topics, and the settings of KIP-848 groups."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from broker.config.broker_config import read_settings, validated
from broker.config.sources import ConfigError
from broker.groups import ConsumerConfig, MigrationPolicy
from broker.groups.consumer.member import PatternSubscriber
from broker.groups.consumer.topics import TopicPatterns, topics_hash
from broker.security.authorizer import Authorizer
from tests.unit.broker.groups.consumer.consumer_world import Topics
from txn.ledger import Charges, Ledger
from wire.errors import ErrorCode, KafkaError


@pytest.fixture
def topics() -> Topics:
    topics = Topics()
    for name in ("orders", "orders.eu", "bills"):
        topics.make(name, 2)
    return topics


def new_patterns(topics: Topics) -> TopicPatterns:
    return TopicPatterns(topics, Authorizer(enabled=False), Charges(Ledger()))


def subscriber(pattern: str) -> PatternSubscriber:
    return PatternSubscriber(pattern, "User:anna", "")


def matches(patterns: TopicPatterns, pattern: str) -> frozenset[str]:
    assert patterns.advance([subscriber(pattern)])
    return patterns.matches(subscriber(pattern))


def test_pattern_must_match_the_whole_name(topics: Topics) -> None:
    patterns = new_patterns(topics)
    for pattern, found in {
        "orders": {"orders"},
        "^orders$": {"orders"},
        "orders.*": {"orders", "orders.eu"},
        "order": set(),
        "": set(),
        "(?i)ORDERS": {"orders"},
        "bills|orders": {"bills", "orders"},
        "[^b].*": {"orders", "orders.eu"},
        r"\w+\.eu": {"orders.eu"},
    }.items():
        patterns.check(subscriber(pattern), "")
        patterns.acquire(subscriber(pattern), "")
        assert matches(patterns, pattern) == found, pattern


def test_matches_follow_topic_changes(topics: Topics) -> None:
    patterns = new_patterns(topics)
    patterns.acquire(subscriber("o.*"), "")
    before = matches(patterns, "o.*")
    assert matches(patterns, "o.*") is before
    topics.make("other", 1)
    topics.delete("orders")
    assert matches(patterns, "o.*") == {"orders.eu", "other"}


def test_a_pattern_is_forgotten_with_its_last_user(topics: Topics) -> None:
    patterns = new_patterns(topics)
    patterns.acquire(subscriber("a"), "")
    patterns.acquire(subscriber("a"), "")
    patterns.release(subscriber("a"))
    assert len(patterns) == 1
    patterns.release(subscriber("a"))
    assert len(patterns) == 0


@pytest.mark.parametrize(
    "pattern",
    [
        "(",
        "[a",
        "a**",
        "(?=a)",
        r"(a)\1",
        "a{1001}",
        "x" * 5_000,
        "a{0,1000}" * 40,
        "(a{0,31}){0,31}" * 9,
        r"\pL{0}" * 9,
    ],
)
def test_patterns_that_are_refused(topics: Topics, pattern: str) -> None:
    with pytest.raises(KafkaError) as refused:
        new_patterns(topics).check(subscriber(pattern), "")
    assert refused.value.code is ErrorCode.invalid_regular_expression


def test_pathological_pattern_is_matched_quickly(topics: Topics) -> None:
    """A backtracking regex engine would not finish on this pattern."""
    topics.make("a" * 200 + "!", 1)
    patterns = new_patterns(topics)
    patterns.acquire(subscriber("(a|a?)+(a|a?)+(a|a?)+b"), "")
    assert matches(patterns, "(a|a?)+(a|a?)+(a|a?)+b") == frozenset()


def test_hash_covers_topic_ids_partition_counts_and_names(topics: Topics) -> None:
    names = {"orders", "bills", "nothing"}
    before = topics_hash(topics, names)
    assert topics_hash(topics, sorted(names)) == before
    assert topics_hash(topics, names | {"orders.eu"}) != before
    assert topics_hash(topics, names | {"no.more"}) == before, "missing topics are ignored"
    topics.grow("orders", 3)
    grown = topics_hash(topics, names)
    assert grown != before
    topics.delete("orders")
    assert topics_hash(topics, names) not in (before, grown)
    topics.make("orders", 2)
    assert topics_hash(topics, names) not in (before, grown), "another topic of the same name"
    assert -(1 << 63) <= grown < 1 << 63


@pytest.mark.parametrize(
    "settings",
    [
        {"heartbeat_interval_ms": 0},
        {"heartbeat_interval_ms": 45_000},
        {"session_timeout_ms": 5_000},
        {"assignment_interval_ms": -1},
        {"assignors": ()},
        {"assignors": ("sticky",)},
        {"assignors": ("range", "range")},
    ],
)
def test_settings_that_contradict_each_other(settings: dict[str, Any]) -> None:
    with pytest.raises(ValueError):
        ConsumerConfig(**settings)


def test_migration_policies() -> None:
    assert {policy: (policy.may_upgrade, policy.may_downgrade) for policy in MigrationPolicy} == {
        MigrationPolicy.BIDIRECTIONAL: (True, True),
        MigrationPolicy.UPGRADE: (True, False),
        MigrationPolicy.DOWNGRADE: (False, True),
        MigrationPolicy.DISABLED: (False, False),
    }


@pytest.mark.parametrize(
    "line",
    [
        'group_consumer_assignors = ["sticky"]',
        "group_consumer_assignors = []",
        'group_consumer_migration_policy = "sideways"',
        "group_consumer_heartbeat_interval_ms = 45000",
        "group_consumer_session_timeout_ms = 0",
        "group_max_session_timeout_ms = 999",
    ],
)
def test_a_configuration_that_is_refused(tmp_path: Path, line: str) -> None:
    file = tmp_path / "sealog.toml"
    file.write_text(line)
    with pytest.raises(ConfigError, match=r"sealog\.toml"):
        validated(read_settings(str(file), {}))


def test_settings_are_loaded_from_a_file(tmp_path: Path) -> None:
    file = tmp_path / "sealog.toml"
    file.write_text('group_consumer_assignors = ["range"]\ngroup_consumer_migration_policy = "upgrade"')
    config = validated(read_settings(str(file), {}))
    assert config.group_consumer_assignors == ["range"]
    assert config.group_consumer_migration_policy == "upgrade"
