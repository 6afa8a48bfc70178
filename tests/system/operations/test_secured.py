"""On a secured cluster, HTTP demands the same credentials and permissions as the Kafka listener."""

from __future__ import annotations

import contextlib
import json
import socket
import ssl
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer

from broker.http.api import ROUTES
from broker.http.server import MAX_CONNECTIONS
from broker.security.certificates import CertificateAuthority
from tests.support.broker_process import free_port
from tests.support.certificates import write_certificate
from tests.support.secure import IdentityProvider, sealog, upsertions
from tests.system.operations.site import http, single_broker, until
from tests.system.security.secure_broker import PASSWORD, SecureBroker
from wire.apis import ApiKey

pytestmark = pytest.mark.xdist_group("secured-admin-api")  # one cluster for all tests


class Node(SecureBroker):
    """A secured broker with an admin listener."""

    def __init__(self, directory: Path, name: str, *args: str, **options: Any) -> None:
        self.admin_address = f"127.0.0.1:{free_port()}"
        super().__init__(directory, name, args=[*args, "--admin-listen", self.admin_address], **options)
        self.tls = ssl.create_default_context(cafile=self.ca_file)
        self.as_admin = basic(self.admin.username, self.admin.password)

    def http(self, path: str, authorization: str = "", body: object = None) -> tuple[int, Any]:
        headers = {"Authorization": authorization} if authorization else {}
        return http(f"https://{self.admin_address}{path}", body, headers, context=self.tls)

    def is_ready(self) -> bool:
        with contextlib.suppress(OSError):
            return self.http("/health/ready")[0] == 200
        return False


def basic(user: str, password: str = PASSWORD) -> str:
    return "Basic " + b64encode(f"{user}:{password}".encode()).decode()


@pytest.fixture(scope="module")
def provider(tmp_path_factory: pytest.TempPathFactory) -> IdentityProvider:
    return IdentityProvider(tmp_path_factory.mktemp("provider"))


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory, provider: IdentityProvider) -> Iterator[list[Node]]:
    directory = tmp_path_factory.mktemp("secured")
    (directory / "secret").write_text("a secret of the cluster")
    peers = ",".join(f"{number}@127.0.0.1:{free_port()}" for number in range(3))
    shared = ["--peers", peers, "--cluster-secret-file", str(directory / "secret")]
    nodes = [
        Node(directory, f"node-{n}", *shared, "--node-id", str(n), tables=provider.toml) for n in range(3)
    ]
    with contextlib.ExitStack() as stack:
        for node in nodes:
            node.launch()
            stack.callback(node.end)
        until(lambda: all(node.check_alive() or node.is_ready() for node in nodes), "readiness")
        until(
            lambda: nodes[0].http("/api/v1/cluster", nodes[0].as_admin)[1]["health"] == "healthy", "all nodes"
        )
        yield nodes
        assert not any("Traceback" in node.log.read_text() for node in nodes)


def test_nothing_but_the_health_checks_works_without_credentials(
    nodes: list[Node], provider: IdentityProvider
) -> None:
    node = nodes[0]
    for method, path in ROUTES:
        assert node.http(f"/api/v1/{path.format(topic='t')}", body={} if method == "POST" else None)[0] == 401
    for path in ("/", "/metrics", "/static/main.js"):
        assert node.http(path)[0] == 401
    expired = f"Bearer {provider.token(node.admin.username, exp=1)}"
    for wrong in (
        basic(node.admin.username, "wrong"),
        "Basic !!!",
        "Basic",
        "Digest x",
        "Basic \xe9",
        expired,
    ):
        assert node.http("/metrics", wrong)[0] == 401
    assert "login_failed" in node.audit_log.read_text()
    assert node.http("/metrics", node.as_admin)[0] == 200
    assert node.http("/metrics", f"Bearer {provider.token(node.admin.username)}")[0] == 200
    with pytest.raises(OSError):
        http(f"http://{node.admin_address}/health/live")


def test_acls_apply_on_whichever_node_leads_and_changes_are_audited(nodes: list[Node]) -> None:
    nodes[0].cli("topic", "create", "public")
    nodes[0].cli("topic", "create", "secret")
    nodes[0].add_user("reader", "read topic public", "describe topic secret")
    producer = Producer(nodes[0].librdkafka(transactional_id="held"))
    producer.init_transactions(60)
    producer.begin_transaction()
    for topic in ("public", "secret"):
        producer.produce(topic, b"x")
    assert producer.flush(60) == 0
    reader, abort = basic("reader"), {"transactional_id": "held"}
    for node in nodes:
        until(
            lambda node=node: node.http("/api/v1/topics/public/messages", reader)[1].get("messages"),
            "the record",
        )
        for path in ("/api/v1/topics/secret/messages", "/api/v1/cluster", "/api/v1/transactions", "/metrics"):
            assert node.http(path, reader)[0] == 403, path
        assert node.http("/api/v1/topics/public/seal", reader, {"partition": 0})[0] == 403
        assert node.http("/api/v1/transactions/abort", reader, abort)[0] == 403
    assert [one["name"] for one in nodes[0].http("/api/v1/topics", reader)[1]] == ["public", "secret"]
    assert "held" in nodes[0].cli("txn", "why", "public")
    assert "requires TLS: pass --command-config" in sealog(
        "topic", "list", "-b", nodes[0].bootstrap, fails=True
    )

    leader = nodes[0].http("/api/v1/topics/public", reader)[1]["partitions"][0]["leader"]
    node = nodes[(leader + 1) % 3]
    assert node.http("/api/v1/transactions/abort", node.as_admin, abort)[0] == 200
    events = [json.loads(line) for line in node.audit_log.read_text().splitlines()]
    change, result = [one for one in events if one.get("api") == "POST /api/v1/transactions/abort"][-2:]
    assert (change["principal"], result["response"]) == (f"User:{node.admin.username}", "done")
    assert "held" in change["request"]


@pytest.mark.parametrize("number", range(3))
def test_every_change_needs_its_permission_and_is_audited_without_secrets(
    nodes: list[Node], number: int
) -> None:
    node, name = nodes[number], f"changed-{number}"
    node.add_user(f"viewer-{number}", f"describe topic {name}", f"describe group {name}", "describe cluster")
    viewer = basic(f"viewer-{number}")
    until(lambda: node.http("/api/v1/users", viewer)[0] == 200, "the new user")
    acl = {"principal": name, "host": "*", "permission": "ALLOW", "operation": "READ"}
    acl |= {"resource": "TOPIC", "name": name, "pattern": "LITERAL"}
    for path, body in (
        ("topics", {"name": name, "partitions": 3}),
        (f"topics/{name}/settings", {"retention.ms": "3600000"}),
        *(
            (f"topics/{name}/messages", {"key": "hunter2", "value": "hunter2", "partition": one})
            for one in range(3)
        ),
        (
            "group/offsets",
            {"name": name, "moves": [{"topic": name, "partition": 0, "current": None, "offset": 1}]},
        ),
        ("group/delete", {"name": name}),
        (f"topics/{name}/delete-records", {"0": 1, "1": 1, "2": 1}),
        (f"topics/{name}/partitions", {"total": 4}),
        (f"topics/{name}/delete", {}),
        ("users", {"name": name, "password": "hunter2"}),
        ("users/delete", {"name": name}),
        ("acls", [acl]),
        ("acls/delete", [acl]),
        ("quotas", {"entity": {"user": name}, "limits": {"producer_byte_rate": 1000}}),
        ("tenants/evict", {"name": name}),
        ("tenants/readmit", {"name": name}),
    ):
        for authorization, expected in ((viewer, 403), (node.as_admin, 200)):
            status, answer = node.http(f"/api/v1/{path}", authorization, body)
            assert status == expected, (path, answer)
        events = [json.loads(line) for line in node.audit_log.read_text().splitlines()]
        _, refused, _, done = [one for one in events if one.get("api") == f"POST /api/v1/{path}"][-4:]
        assert ("authorization_failed" in refused["response"], done["response"]) == (True, "done")
        if path == "topics":
            until(
                lambda: node.http(f"/api/v1/topics/{name}/spans", viewer)[1].get("unavailable") == [],
                "leaders",
            )
            assert node.http(f"/api/v1/topics/{name}/messages?text=h", viewer)[0] == 403
    assert node.http("/api/v1/users", node.as_admin, {"name": name, "pasword": "hunter2"})[0] == 400
    assert node.http("/api/v1/acls/delete", node.as_admin, [acl | {"operation": "ANY"}])[0] == 400
    assert not any("hunter2" in one.audit_log.read_text() for one in nodes)


def test_records_and_offsets_that_the_command_writes_are_audited(nodes: list[Node]) -> None:
    nodes[0].create_topics("manual")
    nodes[0].cli("group", "seek", "manual", "-t", "manual", "--to", "end", "--yes")
    nodes[0].cli("topic", "produce", "manual", stdin="hunter2\n")
    lines = [line for node in nodes for line in node.audit_log.read_text().splitlines() if "manual" in line]
    assert {"OffsetCommit", "Produce"} <= {
        one["api"] for one in map(json.loads, lines) if one["event"] == "change"
    }
    assert "hunter2" not in "".join(lines)


def test_the_admin_api_applies_a_tenants_share_and_its_eviction(nodes: list[Node]) -> None:
    node = nodes[0]
    node.add_user("greedy")

    def await_status(expected: int) -> None:
        until(
            lambda: node.http("/api/v1/tenants?name=greedy", basic("greedy"))[0] == expected,
            f"status {expected}",
        )

    await_status(200)
    node.cli("tenant", "share", "--user", "greedy", "admin_requests=0")
    await_status(429)
    assert node.http("/api/v1/tenants/evict", node.as_admin, {"name": "greedy"})[0] == 200
    await_status(403)


def test_metrics_name_only_what_the_caller_may_describe(nodes: list[Node]) -> None:
    names = ("m-seen", "m-unseen")
    nodes[0].create_topics(*names)
    nodes[0].add_user("scraper", "describe cluster", "describe topic m-seen", "describe group m-seen")
    offsets = [{"name": name, "partitions": [{"partition_index": 0}]} for name in names]

    def commit(node: Node, group: str) -> bool:
        with contextlib.suppress(OSError), node.connect() as connection:
            response = connection.call(ApiKey.OFFSET_COMMIT, 8, group_id=group, topics=offsets)
            return not any(one.partitions[0].error_code for one in response.topics)
        return False

    # Only a group's coordinator accepts its offsets.
    until(lambda: all(any(commit(node, group) for node in nodes) for group in names), "the commits")

    def scrape(authorization: str) -> str:
        return "".join(str(node.http("/metrics", authorization)[1]) for node in nodes)

    until(lambda: 'group="m-unseen",topic="m-seen"' in scrape(nodes[0].as_admin), "the lag of both groups")
    wanted = ('group="m-seen"', 'sealog_topic_size_bytes{topic="m-seen"}')

    def complete() -> str:
        text = scrape(basic("scraper"))
        return text if all(one in text for one in wanted) else ""

    assert "m-unseen" not in until(complete, "the new user's series")


def test_idle_connections_cannot_use_up_descriptors_before_the_tls_handshake(nodes: list[Node]) -> None:
    host, port = nodes[0].admin_address.split(":")
    with contextlib.ExitStack() as stack:
        idle = [
            stack.enter_context(socket.create_connection((host, int(port)), 60))
            for _ in range(MAX_CONNECTIONS + 1)
        ]
        assert nodes[0].http("/health/live")[0] == 200
        # The request above was accepted after all of these, so the oldest has had to make room already.
        idle[0].setblocking(False)
        assert idle[0].recv(1) == b""


def test_a_changed_password_ends_a_cached_login(nodes: list[Node]) -> None:
    node = nodes[0]
    node.add_user("prometheus", "describe cluster")
    until(lambda: node.http("/metrics", basic("prometheus"))[0] == 200, "the new user")
    node.call(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions("prometheus", "another"))
    until(lambda: node.http("/metrics", basic("prometheus", "another"))[0] == 200, "the new password")
    assert node.http("/metrics", basic("prometheus"))[0] == 401


def test_client_certificates_apply_although_the_default_listener_is_open(tmp_path: Path) -> None:
    authority = CertificateAuthority.create()
    files = write_certificate(tmp_path, "broker", authority, hosts=["127.0.0.1"])
    config = f"""
        [security]
        authorization = true
        super_users = ["User:CN=operator,O=Example"]
        [listeners.public]
        listen = "127.0.0.1:0"
        protocol = "SSL"
        client_auth = "required"
        tls = {{cert_file = "{files.cert_file}", key_file = "{files.key_file}", ca_file = "{files.ca_file}"}}
    """
    with single_broker(tmp_path, config) as (site, _):
        url = site.url.replace("http:", "https:") + "/api/v1/cluster"
        for user, status in (("operator", 200), ("stranger", 403)):
            client = write_certificate(tmp_path, user, authority)
            context = ssl.create_default_context(cafile=files.ca_file)
            context.load_cert_chain(client.cert_file, client.key_file)
            assert http(url, context=context)[0] == status
        with pytest.raises(OSError):
            http(url, context=ssl.create_default_context(cafile=files.ca_file))
