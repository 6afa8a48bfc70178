"""Every topic setting that Apache Kafka lists accepts the same values in sealog, and is reported the same way."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pytest
from kio.schema.errors import ErrorCode

from tests.support.raw.routing import RoutingKafka
from tests.system.compare.servers import KAFKA, ONE_NODE, SEALOGS, Servers
from tests.system.compare.side import HANG_S

pytestmark = pytest.mark.xdist_group("compare")

TOPIC = 2

# fmt: off
BOUNDS = [
    "-9223372036854775809", "-9223372036854775808", "-2147483649", "-131073", "-131072", "-3", "-2", "-1", "0", "1",
    "3", "4", "9", "10", "17", "18", "22", "23", "65535", "1048575", "1048576", "2147483647", "2147483648",
    "9223372036854775807", "9223372036854775808",
]
SPELLINGS = [
    "", " ", "+5", " 5 ", "\t5\n", "\x015", "\u00a05", "0" * 30 + "5", "-0", "1_0", "\u0665", "0x5", "5L", "1e3", "5.0",
    "+2097152 ", ".5", "1.", "1e-4", "0.5d", "0.5F", "0x1p-1", "0,5", "0_5", "NaN", "nan", "Infinity", "-0.0", "1.1",
    "true", "TRUE", " False ", "yes",
    "compact", "delete, compact", "compact,delete,compact", "delete,", " ,", "DELETE", "none",
    "producer", "uncompressed", "gzip", "snappy", "lz4", " zstd ", "LZ4", "CreateTime", "createtime", "LogAppendTime",
    "*", "0:1", "0:1, 1:2", "0:1,0:1", "0:1,,1:1", "*,0:1", "0:", ":", "a:b",
]
# fmt: on
UNLISTED = ["internal.segment.bytes", "message.format.version", "nonsense", " retention.ms", "Retention.ms"]
"""A setting that Kafka hides, one that it has removed, and names that are wrong."""

OTHER_DEFAULTS = {"file.delete.delay.ms": "0", "preallocate": "true", "retention.ms": "-1"}
ONLY_SEALOG_ACCEPTS = {("segment.bytes", "1048575")}
ONLY_ONE_NODE_ACCEPTS = {("remote.storage.enable", "true"), ("remote.storage.enable", "TRUE")}
"""A single broker has a default object store. Kafka and a cluster refuse tiered topics until one is configured."""


@pytest.fixture(scope="module")
def kafka(servers: Servers) -> Iterator[RoutingKafka]:
    with RoutingKafka(servers.address(KAFKA)) as connection:
        yield connection


@pytest.fixture(params=SEALOGS)
def sealog(servers: Servers, request: pytest.FixtureRequest) -> Iterator[RoutingKafka]:
    with RoutingKafka(servers.address(request.param)) as connection:
        yield connection


@pytest.fixture(scope="module")
def kafka_defaults(kafka: RoutingKafka) -> dict[str, Any]:
    return stored(kafka, "defaults", [{}])[0]


@pytest.fixture(scope="module")
def kafka_verdicts(kafka: RoutingKafka, kafka_defaults: dict[str, Any]) -> dict[tuple[str, Any], ErrorCode]:
    return verdicts(kafka, [*kafka_defaults, *UNLISTED])


@pytest.fixture(scope="module")
def kafka_spellings(
    kafka: RoutingKafka, kafka_defaults: dict[str, Any], kafka_verdicts: dict[tuple[str, Any], ErrorCode]
) -> list[tuple[dict[str, str], dict[str, Any]]]:
    """For each spelling, the settings that accept it, and how Kafka describes a topic that has them."""
    topics = [
        {name: value for name in kafka_defaults if kafka_verdicts[name, value] is ErrorCode.none}
        for value in SPELLINGS
    ]
    topics = [settings for settings in topics if settings]
    return list(zip(topics, stored(kafka, "spelling", topics), strict=True))


def create(
    server: RoutingKafka, prefix: str, topics: Sequence[Mapping[str, Any]], *, validate_only: bool
) -> list[ErrorCode]:
    """Create a topic for each set of settings, and return the error codes in order."""
    names = [f"settings.{prefix}.{number}" for number in range(len(topics))]
    wanted = [
        {
            "name": name,
            "num_partitions": 1,
            "replication_factor": 1,
            "configs": [{"name": key, "value": value} for key, value in settings.items()],
        }
        for name, settings in zip(names, topics, strict=True)
    ]
    answer = server.call("create_topics", 4, topics=wanted, timeout=30_000, validate_only=validate_only)
    codes = {topic.name: topic.error_code for topic in answer.topics}
    return [codes[name] for name in names]


def verdicts(server: RoutingKafka, names: Sequence[str]) -> dict[tuple[str, Any], ErrorCode]:
    """Try every value for every setting."""
    found: dict[tuple[str, Any], ErrorCode] = {}
    for name in names:
        pairs = [(name, value) for value in (*BOUNDS, *SPELLINGS, None)]
        codes = create(server, "trial", [dict([pair]) for pair in pairs], validate_only=True)
        found.update(zip(pairs, codes, strict=True))
    return found


def stored(server: RoutingKafka, prefix: str, topics: Sequence[Mapping[str, str]]) -> list[dict[str, Any]]:
    """Create a topic for each set of settings, describe it and delete it. Returns the descriptions by setting name."""
    assert set(create(server, prefix, topics, validate_only=False)) == {ErrorCode.none}
    names = [f"settings.{prefix}.{number}" for number in range(len(topics))]
    resources = [
        {"resource_type": TOPIC, "resource_name": name, "configuration_keys": None} for name in names
    ]
    deadline = time.monotonic() + HANG_S
    while True:
        results = server.call("describe_configs", 4, resources=resources, include_synonyms=True).results
        if all(result.error_code is ErrorCode.none for result in results):
            break
        assert time.monotonic() < deadline, results
        time.sleep(0.05)
    server.call("delete_topics", 5, topic_names=names, timeout=30_000)
    by_name = {result.resource_name: result.configs for result in results}
    return [{config.name: config for config in by_name[name]} for name in names]


def test_names_types_defaults_and_synonyms_match(
    sealog: RoutingKafka, kafka_defaults: dict[str, Any]
) -> None:
    (ours,) = stored(sealog, "defaults", [{}])
    assert len(kafka_defaults) > 30
    assert {
        name: (one.config_type, one.value, {each.name for each in one.synonyms}) for name, one in ours.items()
    } == {
        name: (one.config_type, OTHER_DEFAULTS.get(name, one.value), {each.name for each in one.synonyms})
        for name, one in kafka_defaults.items()
    }


def test_the_same_values_are_accepted_and_refused(
    sealog: RoutingKafka,
    kafka_defaults: dict[str, Any],
    kafka_verdicts: dict[tuple[str, Any], ErrorCode],
    request: pytest.FixtureRequest,
) -> None:
    expected = kafka_verdicts | dict.fromkeys(ONLY_SEALOG_ACCEPTS, ErrorCode.none)
    if request.node.callspec.params["sealog"] == ONE_NODE:
        expected |= dict.fromkeys(ONLY_ONE_NODE_ACCEPTS, ErrorCode.none)
    ours = verdicts(sealog, [*kafka_defaults, *UNLISTED])
    assert {pair: code for pair, code in ours.items() if code is not expected[pair]} == {}


def test_accepted_values_are_reported_in_the_same_spelling(
    sealog: RoutingKafka, kafka_spellings: list[tuple[dict[str, str], dict[str, Any]]]
) -> None:
    described = stored(sealog, "spelling", [settings for settings, _ in kafka_spellings])
    for (settings, theirs), ours in zip(kafka_spellings, described, strict=True):
        assert {name: ours[name].value for name in settings} == {
            name: theirs[name].value for name in settings
        }
