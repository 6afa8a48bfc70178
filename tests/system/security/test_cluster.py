"""Three secured nodes with mutual TLS between them."""

import contextlib
from dataclasses import replace

import pytest

from tests.support.broker_process import free_port
from tests.support.secure import sealog
from tests.system.security.flows import LOOP_PERMISSIONS, exactly_once_loop, read, wait_for, write
from tests.system.security.secure_broker import SecureBroker
from wire.apis import ApiKey
from wire.client import AuthenticationError, Connection
from wire.errors import ErrorCode

pytestmark = pytest.mark.xdist_group("secured-cluster")  # one cluster for all tests


def can_log_in(node, security=None):
    try:
        with node.connect(security) as connection:
            return len(connection.call(ApiKey.METADATA, 12).brokers) == 3
    except (OSError, AuthenticationError):
        return False


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "secret").write_text("a secret of the cluster")
    peers = ",".join(f"{number}@127.0.0.1:{free_port()}" for number in range(3))
    shared = ["--peers", peers, "--cluster-secret-file", str(directory / "secret")]
    nodes = [SecureBroker(directory, f"node-{n}", args=[*shared, "--node-id", str(n)]) for n in range(3)]
    with contextlib.ExitStack() as stack:
        for node in nodes:
            node.launch()
            stack.enter_context(node)
        wait_for(lambda: all(node.check_alive() or can_log_in(node) for node in nodes))
        yield nodes
        assert not any("Traceback" in node.log.read_text() for node in nodes)


def follower(nodes):
    return nodes[(nodes[0].call(ApiKey.METADATA).controller_id + 1) % 3]


def test_a_forwarded_request_keeps_its_principal_and_listener(nodes):
    node = follower(nodes)
    alice = node.add_user("alice", "create topic alice-...", "describe topic alice-...")
    node.cli("acl", "add", "--principal", "ANONYMOUS", "--topic", "public", "--operation", "all")
    topics = [{"name": name, "num_partitions": 1, "replication_factor": 3} for name in ("alice-1", "bob-1")]
    wait_for(lambda: can_log_in(node, alice))
    with node.connect(alice) as connection:
        results = connection.call(ApiKey.CREATE_TOPICS, 7, topics=topics, timeout=60_000).topics
    assert {one.name: one.error_code.name for one in results} == {
        "alice-1": "none",
        "bob-1": "topic_authorization_failed",
    }
    assert '"event": "change", "principal": "User:alice"' in node.audit_log.read_text()
    with Connection("127.0.0.1", node.port) as anonymous:
        # The topic is new, so the controller answers.
        response = anonymous.call(ApiKey.METADATA, 12, topics=[{"name": "public"}])
    assert [one.port for one in response.brokers] == [one.port for one in nodes]


def test_removing_a_node_is_authorized_confirmed_and_audited(nodes):
    node = follower(nodes)
    assert "Aborted" in node.cli("cluster", "remove", 1, stdin="n\n", fails=True)
    refused = sealog("cluster", "remove", 1, "--yes", "--bootstrap-server", node.address, fails=True)
    assert ErrorCode.cluster_authorization_failed.name.upper() in refused
    assert '"denied", "principal": "User:ANONYMOUS"' in node.audit_log.read_text()
    node.cli("cluster", "remove", 9, "--yes", fails=True)
    assert '"op": "remove", "node": 9' in node.audit_log.read_text()
    assert len(node.call(ApiKey.METADATA).brokers) == 3


def test_an_exactly_once_loop_runs_with_the_documented_permissions(nodes):
    node = follower(nodes)
    node.create_topics("loop-in", "loop-out", partitions=3)
    looper = node.add_user("looper", *LOOP_PERMISSIONS)
    values = [b"a", b"b", b"c"]
    write(node.librdkafka(), "loop-in", values)
    wait_for(lambda: all(can_log_in(one, looper) for one in nodes))
    exactly_once_loop(node.librdkafka("looper"), len(values))
    assert sorted(one.value() for one in read(node.librdkafka(), "loop-out", 3)) == values


def test_a_node_that_was_down_never_accepts_a_password_that_was_changed_meanwhile(nodes):
    node = follower(nodes)
    old = node.add_user("dave")
    wait_for(lambda: can_log_in(node, old))
    node.sigkill()
    next(one for one in nodes if one is not node).cli(
        "user", "set", "dave", "--password-stdin", stdin="new\n"
    )
    node.launch()

    def has_caught_up():
        with contextlib.suppress(OSError, AuthenticationError), node.connect(old):
            pytest.fail("the old password was accepted")
        return can_log_in(node, replace(old, password="new"))

    wait_for(has_caught_up)
