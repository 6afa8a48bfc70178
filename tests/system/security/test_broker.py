"""One secured broker: the generated setup, the CLI, certificates, tokens, quotas and hostile connections."""

import contextlib
import json
import random
import socket
import ssl
import statistics
import sys
import time
from dataclasses import replace

import pytest
from confluent_kafka import Producer

from broker.cli.diagnosis import NOT_READY, connection_hint
from broker.security.certificates import CertificateAuthority
from tests.support.broker_process import BrokerProcess, free_port
from tests.support.certificates import write_certificate
from tests.support.secure import sealog
from tests.system.security.flows import DEADLINE_S, LOOP_PERMISSIONS, exactly_once_loop, read, wait_for, write
from tests.system.security.secure_broker import SecureBroker
from wire.apis import ApiKey
from wire.client import PLAINTEXT, AuthenticationError, ClientSecurity, Connection
from wire.errors import ErrorCode


def audited(broker, kind):
    return [
        event
        for event in map(json.loads, broker.audit_log.read_text().splitlines())
        if event["event"] == kind
    ]


def test_the_generated_files_serve_as_they_are(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    sealog("init", "--secure", tmp_path, "--listen", address)
    assert "nothing was written" in sealog("init", "--secure", tmp_path, fails=True)
    assert {path.name for path in tmp_path.iterdir() if path.stat().st_mode & 0o077} <= {
        "ca.crt",
        "server.crt",
    }
    broker = BrokerProcess(tmp_path / "data")
    broker.command = lambda: [
        sys.executable,
        "-m",
        "broker",
        "serve",
        "--config",
        str(tmp_path / "sealog.toml"),
    ]
    broker.launch()
    with broker:
        wait_for(lambda: broker.check_alive() or f"listens on {address} (SASL_SSL)" in broker.log_tail())
        for name in ("admin.properties", "admin-java.properties"):
            assert "admin  SCRAM-SHA-512" in sealog(
                "user", "list", "--bootstrap-server", address, "--command-config", tmp_path / name
            )
        broker.sigterm()
    password = (tmp_path / "admin.properties").read_text().partition("sasl.password=")[2].split()[0]
    for path in (tmp_path / "sealog.toml", tmp_path / "audit.log", broker.log):
        assert password not in path.read_text()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_close_notify_is_answered(broker, version):
    context = ssl.create_default_context(cafile=broker.ca_file)
    context.maximum_version = version
    host, _, port = broker.bootstrap.rpartition(":")
    with context.wrap_socket(socket.create_connection((host, port), DEADLINE_S), server_hostname=host) as tls:
        # This waits for the broker's alert, and raises if the connection ends without one.
        assert tls.unwrap().recv(1) == b""


def test_users_acls_and_quotas_from_the_command_line(broker):
    broker.create_topics("cli")
    broker.cli("user", "set", "carol", "--password-stdin", stdin="a-password\n")
    rule = (
        "--principal",
        "carol",
        "--producer",
        "--consumer",
        "--topic",
        "cl",
        "--group",
        "cl",
        "--prefixed",
    )
    broker.cli("acl", "add", *rule)
    write(broker.librdkafka("carol"), "cli", [b"x"])
    assert read(broker.librdkafka("carol"), "cli", 1)[0].value() == b"x"
    assert broker.cli("acl", "list", "--topic", "cli").count("User:carol") == 2
    broker.cli("acl", "remove", *rule, "--yes")
    assert "no such ACL" in broker.cli("acl", "remove", *rule, "--yes", fails=True)
    with pytest.raises(AssertionError, match="AUTHORIZATION_FAILED"):
        write(broker.librdkafka("carol"), "cli", [b"y"])

    broker.cli("quota", "set", "--user", "carol", "--default-client-id", "--producer-byte-rate", 1024)
    assert "carol <default> producer_byte_rate 1024" in " ".join(broker.cli("quota", "list").split())
    broker.cli("quota", "delete", "--user", "carol", "--default-client-id", "--yes")
    dumped = sealog("dump", "--json", broker.data / "metadata")
    assert "/security/user/carol" in dumped
    assert "SCRAM" not in dumped
    broker.cli("user", "delete", "carol", "--yes")
    assert "carol" not in broker.cli("quota", "list") + broker.cli("user", "list")


def test_an_exactly_once_loop_runs_with_the_documented_permissions(broker):
    broker.create_topics("loop-in", "loop-out")
    broker.add_user("looper", *LOOP_PERMISSIONS)
    values = [b"a", b"b", b"c"]
    write(broker.librdkafka(), "loop-in", values)
    exactly_once_loop(broker.librdkafka("looper"), len(values))
    assert [one.value() for one in read(broker.librdkafka(), "loop-out", 3)] == values
    assert not [event for event in audited(broker, "denied") if event["principal"] == "User:looper"]


def test_large_records_cross_tls_unchanged(broker):
    topic = {"name": "large", "num_partitions": 1, "replication_factor": 1}
    broker.call(
        ApiKey.CREATE_TOPICS,
        topics=[topic | {"configs": [{"name": "max.message.bytes", "value": "9000000"}]}],
    )
    values = [random.Random(seed).randbytes(6_000_000) for seed in range(4)]
    write(broker.librdkafka(message_max_bytes=7_000_000), "large", values)
    assert [one.value() for one in read(broker.librdkafka(), "large", 4)] == values


def test_a_noisy_producer_is_held_to_its_quota(broker):
    rate = 500_000
    broker.create_topics("noisy")
    broker.add_user("noisy", "write topic noisy")
    broker.cli("quota", "set", "--user", "noisy", "--producer-byte-rate", rate)
    throttles, delivered = [], []
    producer = Producer(broker.librdkafka("noisy", batch_size=50_000) | {"throttle_cb": throttles.append})
    began = time.monotonic()
    for _ in range(350):
        producer.produce(
            "noisy", bytes(10_000), on_delivery=lambda error, _: delivered.append(time.monotonic())
        )
    assert producer.flush(DEADLINE_S) == 0
    # The first second's worth is a burst, and the last batch may overdraw the quota.
    assert delivered[-1] - began >= (350 * 10_000 - rate - 50_000) / rate
    # A stall lengthens the windows that contain it, and the burst after it shortens others. The median ignores both.
    windows_s = [end - start for start, end in zip(delivered[60:], delivered[100:], strict=False)]
    assert 40 * 10_000 / statistics.median(windows_s) == pytest.approx(rate, rel=0.1)
    assert any(event.throttle_time > 0 for event in throttles)


def test_a_connection_outlives_its_session_by_authenticating_again(broker):
    def logins():
        return sum(event["principal"] == "User:lasting" for event in audited(broker, "login"))

    with broker.connect(broker.add_user("lasting")) as connection:
        wait_for(lambda: connection.call(ApiKey.DESCRIBE_CLUSTER, 0) and logins() >= 3)


def test_tokens_are_checked_and_never_logged(broker, provider, tmp_path):
    path = tmp_path / "token"
    security = replace(broker.admin, mechanism="OAUTHBEARER", token_url=path.as_uri())
    good = provider.token("service")
    path.write_text(good)
    broker.connect(security).close()
    # Clients of earlier tests may still be connected, and they authenticate again every two seconds.
    assert "User:service" in [event["principal"] for event in audited(broker, "login")]
    header, _, signature = good.split(".")
    tampered = f"{header}.{provider.token('admin').split('.')[1]}.{signature}"
    for token in (tampered, provider.token("service", exp=1), provider.token("*")):
        path.write_text(token)
        with pytest.raises(AuthenticationError):
            broker.connect(security)
    assert signature not in broker.audit_log.read_text() + broker.log.read_text()


def test_each_listener_advertises_its_own_address(broker):
    with Connection("127.0.0.1", broker.port, security=PLAINTEXT) as anonymous:
        assert [one.port for one in anonymous.call(ApiKey.METADATA, 12).brokers] == [broker.port]
        assert (
            anonymous.call(ApiKey.DESCRIBE_LOG_DIRS, 4).error_code is ErrorCode.cluster_authorization_failed
        )
    assert [one.port for one in broker.call(ApiKey.METADATA).brokers] == [broker.secure_port]
    with (
        Connection("127.0.0.1", broker.secure_port) as plain,
        pytest.raises(OSError, match=r"TLS|closed|reset"),
    ):
        plain.call(ApiKey.METADATA, 12)


def has_ipv6():
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6) as probe:
        probe.bind(("::1", 0))
        return True
    return False


@pytest.fixture(scope="module")
def mutual(tmp_path_factory):
    """A broker with a listener for mutual TLS, at `mutual_address`: on IPv6 where the machine has it."""
    directory = tmp_path_factory.mktemp("mutual")
    host, port = "::1" if has_ipv6() else "127.0.0.1", free_port()
    tables = f"""
        [listeners.mutual]
        listen = "[{host}]:{port}"
        protocol = "SSL"
        client_auth = "required"
        tls = {{ cert_file = "{directory}/m.crt", key_file = "{directory}/m.key", ca_file = "{directory}/m.ca" }}
    """
    security = 'authentication_timeout_ms = 3000\nprincipal_mapping_rules = ["RULE:CN=(a.*),O=Example/$1/"]'
    broker = SecureBroker(directory, security=security, tables=tables)
    broker.mutual_address = host, port
    write_certificate(directory, "m", broker.authority, hosts=[host])
    with broker:
        yield broker


def call_with_certificate(broker, files):
    security = ClientSecurity(protocol="SSL", ca_file=broker.ca_file)
    if files is not None:
        security = replace(security, cert_file=files.cert_file, key_file=files.key_file)
    with Connection(*broker.mutual_address, security=security) as connection:
        assert connection.call(ApiKey.METADATA, 12).brokers[0].host == broker.mutual_address[0]
        return connection.call(ApiKey.DESCRIBE_LOG_DIRS, 4).error_code


def test_a_client_certificate_is_mapped_to_a_principal(mutual, tmp_path):
    authority = mutual.authority
    assert call_with_certificate(mutual, write_certificate(tmp_path, "admin", authority)) is ErrorCode.none
    assert (
        call_with_certificate(mutual, write_certificate(tmp_path, "alice", authority))
        is ErrorCode.cluster_authorization_failed
    )
    for files in (
        lambda: None,
        lambda: write_certificate(tmp_path, "admin", authority, days=-1),
        lambda: write_certificate(tmp_path, "admin", CertificateAuthority.create()),
        lambda: write_certificate(tmp_path, "unmapped", authority),
    ):
        with pytest.raises(OSError):
            call_with_certificate(mutual, files())
    assert [event["mechanism"] for event in audited(mutual, "login_failed")] == ["TLS"] * 4


def test_certificates_are_reloaded_and_clients_refuse_bad_ones(mutual, tmp_path):
    authority, host = mutual.authority, mutual.mutual_address[0]
    client = write_certificate(tmp_path, "admin", authority)

    def refusal():
        try:
            call_with_certificate(mutual, client)
        except AuthenticationError as error:
            return str(error)
        return ""

    write_certificate(mutual.directory, "m", authority, hosts=[host], days=-1)
    wait_for(lambda: "expired" in refusal())
    write_certificate(mutual.directory, "m", authority, hosts=["elsewhere.example"])
    wait_for(lambda: "mismatch" in refusal())
    write_certificate(mutual.directory, "m", CertificateAuthority.create(), hosts=[host], trusted=authority)
    wait_for(lambda: "issuer" in refusal())
    write_certificate(mutual.directory, "m", authority, hosts=[host])
    wait_for(lambda: not refusal())
    (mutual.directory / "m.key").write_text("damaged")
    wait_for(lambda: not refusal() and "keeping the previous certificate" in mutual.log_tail())


@pytest.mark.parametrize("version", ["TLSv1_2", "TLSv1_3"])
def test_tls_versions(broker, version):
    context = ssl.create_default_context(cafile=broker.ca_file)
    context.minimum_version = context.maximum_version = ssl.TLSVersion[version]
    with context.wrap_socket(
        socket.create_connection(("127.0.0.1", broker.secure_port)), server_hostname="localhost"
    ) as tls:
        assert tls.version() == version.replace("_", ".")


def test_silent_and_garbled_connections_are_closed_and_harm_nobody(mutual):
    address, rng = ("127.0.0.1", mutual.secure_port), random.Random(1)
    context = ssl.create_default_context(cafile=mutual.ca_file)
    outgoing = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    hello = outgoing.read()
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_connection(address, DEADLINE_S)) for _ in range(150)]
        sockets[0] = stack.enter_context(context.wrap_socket(sockets[0], server_hostname="localhost"))
        for one in sockets[2:]:
            garbled = bytearray(hello)
            garbled[rng.randrange(len(hello))] = rng.randrange(256)
            one.sendall(garbled + rng.randbytes(rng.choice([0, 50])))
        assert mutual.call(ApiKey.DESCRIBE_CLUSTER).brokers
        for one in sockets:
            with contextlib.suppress(ConnectionError, ssl.SSLError):
                while one.recv(1 << 16):
                    continue
    assert "Traceback" not in mutual.log.read_text()


def test_a_broker_that_is_open_to_the_network_warns_and_advertises_a_host_name(tmp_path):
    port = free_port()
    with BrokerProcess(tmp_path / "data", port=port, args=["--listen", f"0.0.0.0:{port}"]) as broker:
        with Connection("127.0.0.1", port) as connection:
            assert connection.call(ApiKey.METADATA, 12).brokers[0].host == socket.gethostname()
        assert "without authentication" in broker.log_tail()


def test_the_command_says_which_security_setting_is_missing(broker, tmp_path):
    tls_only = tmp_path / "tls.properties"
    tls_only.write_text(f"security.protocol=SSL\nssl.ca.location={broker.ca_file}\n")
    assert "requires TLS" in sealog("user", "list", "-b", broker.bootstrap, fails=True)
    output = sealog("user", "list", "-b", broker.bootstrap, "--command-config", tls_only, fails=True)
    assert "requires SASL (SCRAM-SHA-512" in output


def test_a_node_without_a_controller_is_not_mistaken_for_a_secured_one(tmp_path):
    (tmp_path / "secret").write_text("a secret of the cluster")
    peers = ",".join(f"{number}@127.0.0.1:{free_port()}" for number in range(3))
    node = BrokerProcess(tmp_path / "data")
    command = [*node.command(), "--peers", peers, "--cluster-secret-file", str(tmp_path / "secret")]
    node.command = lambda: [*command, "--node-id", "0"]
    node.launch()
    try:
        wait_for(lambda: node.check_alive() or connection_hint([node.address], PLAINTEXT) == NOT_READY)
        output = sealog("topic", "list", "-b", node.address, fails=True)
    finally:
        node.end()
    assert "--command-config" not in output
    assert "knows no controller" in output
