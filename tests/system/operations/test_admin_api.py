"""The admin API, the metrics and the admin commands against real processes: a single broker and three nodes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import math
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest
from confluent_kafka import Consumer, KafkaException, TopicPartition

from broker.cli.connect import split_servers
from broker.http.catalog import METRICS
from broker.http.server import MAX_CONNECTIONS
from tests.support.broker_process import free_port
from tests.support.schema_registry import avro_record, record_schema, register, stub_registry
from tests.system.cluster.harness.brokers import STABLE_LEADERS
from tests.system.operations.site import Site, http, single_broker, three_nodes, until
from wire.admin.multi_producer import Enlist, Member
from wire.client.routing import Client
from wire.client.tcp import TcpTransport

pytestmark = pytest.mark.xdist_group("admin-api")  # one broker and one cluster for all tests


@pytest.fixture(scope="module", params=["single broker", "three nodes"])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    start = single_broker if request.param == "single broker" else three_nodes
    config = STABLE_LEADERS + 'transaction_stuck_ms = 1\nadmin_allowed_hosts = ["Console.example"]'
    with start(tmp_path_factory.mktemp("site"), config) as (running, _):
        yield running


def outcomes(site: Site, topic: str, query: str = "") -> list[tuple[str, str]]:
    return [
        (one["value"]["data"], one["outcome"])
        for one in site.api(f"topics/{topic}/messages?{query}")["messages"]
    ]


def test_the_overview_and_health_checks_show_every_node_ready(site: Site) -> None:
    cluster = site.api("cluster")
    assert [node["status"] for node in cluster["nodes"]] == ["ready"] * len(site.urls)
    assert cluster["controller"] in [node["id"] for node in cluster["nodes"]]
    assert all(0 < node["disk_free_bytes"] <= node["disk_total_bytes"] for node in cluster["nodes"])
    assert http(f"{site.url}/health/live") == (200, {"live": True})
    assert http(f"{site.url}/health/ready")[1]["phase"] == "serving"


def test_a_stuck_consumer_is_explained_and_freed(site: Site) -> None:
    topic, name = site.new_topic(2), "payments/eu 1?&#"
    plain, producer, other = site.producer(), site.producer(name), site.producer("other")
    site.write(plain, topic, [b"plain"])
    for value, end in ((b"kept", producer.commit_transaction), (b"dropped", producer.abort_transaction)):
        producer.begin_transaction()
        site.write(producer, topic, [value])
        end()
    producer.begin_transaction()
    site.write(producer, topic, [b"open"])
    other.begin_transaction()
    site.write(other, topic, [b"behind"])
    other.commit_transaction()
    expected = [
        ("plain", "plain"),
        ("kept", "committed"),
        ("dropped", "aborted"),
        ("open", "undecided"),
        ("behind", "committed"),
    ]
    until(lambda: outcomes(site, topic) == expected, "the outcomes")
    assert outcomes(site, topic, "offset=2&limit=2") == expected[2:4]
    assert site.cli("topic", "consume", topic).output == "plain\nkept\n"

    site.commit_offset("stuck", topic, 3)
    progress, _ = site.api("group?name=stuck")["partitions"]
    assert (progress["lag"], progress["blocked"]) == (2, True)
    assert site.metric(f"sealog_topic_unstable_offsets{{topic={topic}}}") == 2
    assert site.metric("sealog_transaction_oldest_open_age_seconds") > 0
    (blocked,) = site.api(f"topics/{topic}/why")["blocked"]
    holder = blocked["transaction"]
    assert (blocked["partition"], blocked["last_stable_offset"], holder["transactional_id"]) == (0, 3, name)
    assert holder["deadline_ms"] - holder["started_ms"] == 60_000
    assert site.api(f"topics/{topic}/why?partition=1")["blocked"] == []
    why = site.cli("txn", "why", topic)
    assert why.exit_code == 1
    assert f"sealog txn abort '{name}'" in why.output
    assert name in site.cli("txn", "list").output

    stale = {"transactional_id": name, "sequence": holder["sequence"] - 1}
    assert http(f"{site.url}/api/v1/transactions/abort", stale)[0] == 409
    assert site.cli("txn", "abort", name, stdin="n\n").exit_code == 1
    assert site.api(f"topics/{topic}/why")["blocked_count"] == 1
    before = site.metric("sealog_transaction_aborts_total{cause=admin}")
    site.api("transactions/abort", {"transactional_id": name, "sequence": holder["sequence"]})
    until(lambda: site.cli("txn", "why", topic).exit_code == 0, "the partition to be free")
    assert site.cli("topic", "consume", topic).output == "plain\nkept\nbehind\n"
    assert site.metric("sealog_transaction_aborts_total{cause=admin}") == before + 1
    finished = json.loads(site.cli("txn", "describe", name, "--json").output)["finished"]
    assert [one["abort_cause"] for one in finished] == ["admin", "client", None]
    with pytest.raises(KafkaException):
        producer.commit_transaction(30)


def test_a_transaction_without_records_can_be_aborted(site: Site) -> None:
    topic, producer = site.new_topic(), site.producer("offsets only")
    consumer = Consumer({"bootstrap.servers": site.bootstrap, "group.id": "held"})
    producer.begin_transaction()
    producer.send_offsets_to_transaction([TopicPartition(topic, 0, 1)], consumer.consumer_group_metadata())
    consumer.close()
    aborted = site.cli("txn", "abort", "offsets only", "--yes", "--json")
    assert json.loads(aborted.output)["groups"] == ["held"]
    assert "has no open transaction" in site.cli("txn", "abort", "offsets only", "--yes").output


def test_a_member_that_has_voted_is_found_and_aborted_with_its_attempt(site: Site) -> None:
    topic, producer = site.new_topic(), site.producer("sink#0")
    producer.begin_transaction()
    site.write(producer, topic, [b"voted"])
    holder = site.api(f"topics/{topic}/why")["blocked"][0]["transaction"]
    member = Member("sink#0", holder["producer_id"], holder["producer_epoch"])
    enlist = Enlist(sink="sink", batch=7, attempt="first", member=member, timeout_ms=600_000)
    with closing(TcpTransport()) as transport:
        asyncio.run(Client(transport, split_servers(site.bootstrap)).ask_sink(enlist))
    producer.commit_transaction()
    holder = site.api(f"topics/{topic}/why")["blocked"][0]["transaction"]
    assert (holder["state"], holder["member_of"]) == (
        "prepared",
        {"sink": "sink", "batch": 7, "attempt": "first"},
    )
    site.api("transactions/abort", {"transactional_id": "sink#0"})
    until(lambda: outcomes(site, topic) == [("voted", "aborted")], "the abort")
    assert site.metric("sealog_transaction_aborts_total{cause=multi_producer}") == 1


def test_timeouts_and_fencing_are_counted_by_cause(site: Site) -> None:
    topic = site.new_topic()
    fenced = site.metric("sealog_transaction_aborts_total{cause=fenced}")
    producers = [site.producer("replaced"), site.producer("slow", timeout_ms=5_000)]
    for producer in producers:
        producer.begin_transaction()
        producer.produce(topic, b"x")
        producer.flush(30)
    site.producer("replaced")
    assert site.metric("sealog_transaction_aborts_total{cause=fenced}") == fenced + 1
    until(lambda: site.metric("sealog_transaction_aborts_total{cause=timeout}"), "the timeout")


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_group_shows_members_and_lag_and_can_be_moved(site: Site, protocol: str) -> None:
    topic, group = site.new_topic(2), f"billing/{protocol}"
    site.write(site.producer(), topic, [b"x"] * 10)
    site.commit_offset(group, topic, 4)
    settings = {
        "group.id": group,
        "group.protocol": protocol,
        "client.id": "worker",
        "enable.auto.commit": False,
    }
    consumer = Consumer({"bootstrap.servers": site.bootstrap, **settings})
    try:
        consumer.subscribe([topic])
        until(lambda: consumer.poll(0.1), "a record")
        detail = site.api(f"group?name={quote(group)}")
        assert [(one["client_id"], one["partitions"]) for one in detail["members"]] == [
            ("worker", [[topic, 0], [topic, 1]])
        ]
        assert [(one["lag"], one["blocked"]) for one in detail["partitions"]] == [(6, False), (0, False)]
        listed = [
            (one["type"], one["members"], one["lag"]) for one in site.api("groups") if one["name"] == group
        ]
        assert listed == [(protocol, 1, 6)]
        assert site.metric(f"sealog_consumer_group_lag{{group={group},topic={topic}}}") == 6
        assert "stop the consumers" in site.cli("group", "seek", group, "--to", "start", "--yes").output
    finally:
        consumer.close()
    for target, lag in (("start", 10), ("end", 0), ("2001-01-01T00:00Z", 10), ("2200-01-01", 0)):
        assert site.cli("group", "seek", group, "--to", target, "--yes").exit_code == 0
        assert f"total lag {lag}." in site.cli("group", "describe", group).output
    assert site.cli("group", "delete", group, "--yes").exit_code == 0
    assert group not in site.cli("group", "list").output


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_group_that_has_never_committed_lags_by_all_records(site: Site, protocol: str) -> None:
    topic, group = site.new_topic(), f"new-{protocol}"
    site.write(site.producer(), topic, [b"x"] * 20_000)
    settings = {
        "group.id": group,
        "group.protocol": protocol,
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
    }
    with closing(Consumer({"bootstrap.servers": site.bootstrap, **settings})) as consumer:
        consumer.subscribe([topic])
        until(lambda: consumer.poll(0.1), "a record")
        assert site.api(f"group?name={group}")["summary"]["lag"] == 20_000
        assert site.metric(f"sealog_consumer_group_lag{{group={group},topic={topic}}}") == 20_000
    until(lambda: "total lag unknown" in site.cli("group", "describe", group).output, "the member to leave")


def test_offsets_are_previewed_and_then_moved(site: Site) -> None:
    topic, producer = site.new_topic(2), site.producer()
    for partition, day in itertools.product(range(2), range(1, 6)):
        site.write(producer, topic, [b"x"], partition, timestamp=int(time.time() - (6 - day) * 86_400) * 1000)
    site.commit_offset("moved", topic, 1)

    def committed() -> list[int | None]:
        return [one["committed_offset"] for one in site.api("group?name=moved")["partitions"]]

    stale = site.api("group/seek?name=moved&to=end")
    for words, exit_code, expected in (
        ("--to end --dry-run", 0, [1, None]),
        ("--to 4 -p 1", 0, [1, 4]),
        ("--to +2", 0, [3, 5]),
        ("--to -4", 0, [0, 1]),
        ("--to 60h", 0, [3, 3]),
        ("--to 6", 1, [3, 3]),
        ("--to 0 -p 2", 1, [3, 3]),
        ("--to soon", 1, [3, 3]),
    ):
        result = site.cli("group", "seek", "moved", "--yes", *words.split())
        assert (result.exit_code, committed()) == (exit_code, expected), result.output
    assert http(f"{site.url}/api/v1/group/offsets", {"name": "moved", "moves": stale})[0] == 409
    for words, starts in (("end --dry-run", [0, 0]), ("50", [0, 0]), ("4 -p 1", [0, 4]), ("60h", [3, 4])):
        site.cli("topic", "delete-records", topic, "--yes", "--before", *words.split())
        assert [one["log_start_offset"] for one in site.api(f"topics/{topic}")["partitions"]] == starts


def test_an_avro_record_is_found_by_its_key_and_skipped(site: Site) -> None:
    topic, producer, schema = site.new_topic(3), site.producer("skipped"), record_schema("Order", total="int")
    with stub_registry() as registry:
        schema_id, decoding = register(registry.url, "orders", schema), ("--schema-registry", registry.url)
        for total, key in enumerate((b"aborted", b"bad", b"good", b"last")):
            producer.begin_transaction()
            site.write(producer, topic, [avro_record(schema_id, schema, {"total": total})], 2, key=key)
            (producer.commit_transaction if total else producer.abort_transaction)()
        found = json.loads(site.cli("topic", "search", topic, "--key", "bad", "--json", *decoding).stdout)
        assert (found["partition"], found["offset"], found["value"]) == (2, 1, {"total": 1})
        assert site.cli("topic", "consume", topic, "-n", "1", *decoding).output == '{"total": 1}\n'
        missed = site.cli("topic", "search", topic, "--text", "total")
        assert (missed.exit_code, "give --schema-registry" in missed.stderr) == (1, True)
        site.commit_offset("poisoned", topic, 0, 2)
        skip = partial(site.cli, "group", "skip", "poisoned", "-t", topic, "-p", "2", "--yes", *decoding)
        assert '"total": 1' in skip().output
        assert "has passed offset 1" in skip("-o", "1").output
        assert "no record at offset 9" in skip("-o", "9").output
        assert "also skips the 1 offset before" in skip("-o", "3").output
        assert "no record left" in skip().output


def test_a_topic_is_managed_written_and_read_from_the_command_line(site: Site) -> None:
    topic = site.new_topic(3)
    assert (
        "Wrote 3 record(s)"
        in site.cli("topic", "produce", topic, "-K", ":", stdin="a:1\nb:2\nno key\n").output
    )
    lines = site.cli("topic", "consume", topic, "--json").output.splitlines()
    # Kafka's Java client sends the key "a" to partition 1 of 3, and "b" to partition 2.
    found = [(one["partition"], one["key"], one["value"]) for one in map(json.loads, lines)]
    assert found == [(0, None, "no key"), (1, "a", "1"), (2, "b", "2")]
    assert site.cli("topic", "consume", topic, "-f", "-n", "1", "-p", "2").output == "2\n"
    assert site.metric(f"sealog_topic_received_records_total{{topic={topic}}}") == 3
    received = site.metric(f"sealog_topic_received_bytes_total{{topic={topic}}}")
    assert 3 * 61 < received < site.metric(f"sealog_topic_sent_bytes_total{{topic={topic}}}") < 2 * received

    assert site.cli("topic", "alter", topic, "--set", "retention.ms=3600000", "-p", "4").exit_code == 0
    until(lambda: site.api(f"topics/{topic}")["summary"]["partitions"] == 4, "the new partition")
    assert "retention.ms 3600000 topic" in " ".join(site.cli("topic", "describe", topic).output.split())
    refused = site.cli("topic", "alter", topic, "--set", "retention.ms=soon")
    assert (refused.exit_code, "INVALID_CONFIG" in refused.output) == (1, True)
    assert site.metric("sealog_request_errors_total{api=IncrementalAlterConfigs,error=INVALID_CONFIG}") == 1
    assert site.cli("topic", "delete", topic, stdin="n\n").exit_code == 1
    assert topic in site.cli("topic", "list").output.split()
    assert site.cli("topic", "delete", topic, stdin="y\n").exit_code == 0
    until(lambda: "does not exist" in site.cli("topic", "describe", topic).output, "the deletion")


def test_the_first_bootstrap_server_may_be_down_and_all_may_be(site: Site) -> None:
    dead = f"127.0.0.1:{free_port()}"
    assert Site(f"{dead},{site.bootstrap}", site.urls).cli("topic", "list").exit_code == 0
    assert Site(f"{dead},{site.bootstrap}", site.urls).cli("layout", site.new_topic()).exit_code == 0
    assert split_servers("a, b:1,[::1],[::1]:2") == ["a:9092", "b:1", "[::1]:9092", "[::1]:2"]
    assert Site(dead, site.urls).cli("cluster", "status").exit_code == 3


def test_segments_are_split_sealed_and_merged(site: Site) -> None:
    topic = site.new_topic(4)
    path, producer = f"topics/{topic}", site.producer()
    site.api(f"{path}/merge", {"first": 0, "last": 3})
    site.write(producer, topic, [b"x"])
    assert site.api(f"{path}/split", {"at": [2]})["ranges"] == [[0, 1], [2, 3]]
    site.write(producer, topic, [b"y"])
    assert site.api(f"{path}/seal", {"partition": 0})["changed"]
    assert site.api(f"{path}/merge", {"first": 0, "last": 3})["ranges"] == [[0, 3]]
    until(
        lambda: any(len(one["parents"]) == 2 for one in site.api(f"{path}/segments")["segments"]), "the merge"
    )


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("topics/absent", None, 404),
        ("topics/absent/messages", None, 404),
        ("topics/absent/why", None, 404),
        ("topics/absent/messages?limit=0", None, 400),
        ("topics/absent/messages?offset=99999999999999999999", None, 400),
        ("topics/absent/messages?partiton=1", None, 400),
        (f"topics/{'x' * 300}", None, 400),
        ("topics/absent/split", {"at": []}, 400),
        ("topics/absent/seal", {"partition": 0}, 404),
        ("topics", {"name": "no spaces"}, 400),
        ("topics/absent/delete", {}, 404),
        ("topics/absent/delete-records", {"0": -1}, 400),
        ("topics/absent/messages", {"value": "x"}, 404),
        ("group/skip?name=absent&topic=t&partition=0", None, 404),
        ("users/delete", {"name": "absent"}, 404),
        ("quotas", {"entity": {"user": "a"}, "limits": {"speed": 1}}, 400),
        ("group", None, 400),
        ("group?name=absent", None, 404),
        ("transactions/abort", b"{", 400),
        ("transactions/abort", b" " * 300_000, 413),
        ("transactions/abort", {"transactional_id": "absent"}, 409),
        ("transactions/abort", None, 405),
        ("../../static/..%2fserver.py", None, 404),
    ],
    ids=lambda value: str(value)[:40],
)
def test_bad_requests_get_a_json_error(site: Site, path: str, body: object, status: int) -> None:
    answered, error = http(f"{site.url}/api/v1/{path}", body)
    assert (answered, sorted(error)) == (status, ["error", "message"])


def test_other_websites_cannot_use_the_operators_browser(site: Site) -> None:
    seal = f"{site.url}/api/v1/topics/{site.new_topic()}/seal"
    for path in ("/", "/metrics", "/api/v1/topics"):
        assert http(site.url + path, headers={"Host": "rebound.example:9644"})[0] == 403
        assert http(site.url + path, headers={"Host": "console.example"})[0] == 200
    assert http(f"{site.url}/health/ready", headers={"Host": "any.example"})[0] == 200
    for origin in ("http://evil.example", "null", "http://127.0.0.1:1"):
        assert http(seal, {"partition": 0}, {"Origin": origin})[0] == 403
    assert http(seal, {"partition": 0}, {"Content-Type": "text/plain"})[0] == 415
    assert http(seal, {"partition": 0}, {"Origin": site.url})[0] == 200


def test_idle_connections_are_bounded_and_lock_nobody_out(site: Site) -> None:
    address = urlsplit(site.url)
    with contextlib.ExitStack() as stack:
        connect = partial(socket.create_connection, (address.hostname, address.port), 60)
        idle = [stack.enter_context(connect()) for _ in range(2 * MAX_CONNECTIONS)]
        assert http(f"{site.url}/health/live")[0] == 200
        assert http(f"{site.url}/health/live")[0] == 200
        assert idle[0].recv(1) == b""


def test_a_scrape_has_exactly_the_documented_metrics(site: Site) -> None:
    lines = http(f"{site.url}/metrics")[1].splitlines()
    types = dict(line.split()[2:] for line in lines if line.startswith("# TYPE sealog_"))
    assert types == {f"sealog_{name}": metric.type for name, metric in METRICS.items()}
    assert site.metric("sealog_controller") == 1
    assert site.metric("sealog_internal_errors_total") == 0


def test_lag_is_marked_as_incomplete_while_a_partition_has_no_leader(tmp_path: Path) -> None:
    with three_nodes(tmp_path, STABLE_LEADERS) as (site, brokers):
        for node in range(3):
            site.api("topics", {"name": f"t{node}", "partitions": 1, "replication_factor": 1})
            site.write(site.producer(), f"t{node}", [b"x"] * 100)
            site.commit_offset("g", f"t{node}", 0)
        assert "total lag 300." in site.cli("group", "describe", "g").output
        leaders = [site.api(f"topics/t{node}")["partitions"][0]["leader"] for node in range(3)]
        brokers.kill(leaders[0])
        site = Site(site.bootstrap, [url for node, url in enumerate(site.urls) if node != leaders[0]])
        summary = site.api("group?name=g")["summary"]
        assert (summary["lag"], summary["lag_is_complete"]) == (300 - 100 * leaders.count(leaders[0]), False)
        assert "(incomplete)" in site.cli("group", "describe", "g").output
        until(
            lambda: math.isnan(site.metric("sealog_consumer_group_lag{group=g,topic=t0}")), "an unknown lag"
        )
        assert "was not searched" in site.cli("topic", "search", "t0").output
