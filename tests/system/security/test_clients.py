"""Every client library of the suite over SASL_SSL, with each mechanism that it has, and Kafka's own tools."""

import asyncio
import ssl
import subprocess
import time
import uuid

import aiokafka
import kafka
import pytest
from aiokafka.abc import AbstractTokenProvider
from kafka.net.sasl.oauth import AbstractTokenProvider as KafkaPythonTokenProvider

from tests.support.broker_process import CHECKOUT
from tests.support.drivers import go_programs, node_package
from tests.support.jvm.kafka_tools import KafkaTools
from tests.support.jvm.streams_app import CountWords
from tests.system.security.flows import DEADLINE_S, read, write
from tests.system.security.secure_broker import PASSWORD

DRIVERS = CHECKOUT / "tests" / "system" / "clients" / "drivers"
MECHANISMS = ("SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", "OAUTHBEARER")
USER = "app"


@pytest.fixture(scope="module", autouse=True)
def user(broker):
    broker.add_user(USER, "write topic app-...", "read topic app-...", "read group app-...")


@pytest.fixture
def topic(broker):
    name = f"app-{uuid.uuid4().hex[:8]}"
    broker.create_topics(name)
    return name


@pytest.fixture(params=MECHANISMS)
def mechanism(request):
    return request.param


@pytest.fixture
def secret(mechanism, provider):
    return provider.token(USER) if mechanism == "OAUTHBEARER" else PASSWORD


def test_librdkafka(broker, topic, mechanism, secret):
    settings = broker.librdkafka(USER, sasl_mechanism=mechanism)
    if mechanism == "OAUTHBEARER":
        settings["oauth_cb"] = lambda _: (secret, time.time() + 3600)
    write(settings | {"enable.idempotence": True}, topic, [b"hello"])
    assert read(settings, topic, 1)[0].value() == b"hello"


def python_settings(broker, mechanism, secret):
    return {
        "bootstrap_servers": broker.bootstrap,
        "security_protocol": "SASL_SSL",
        "ssl_context": ssl.create_default_context(cafile=broker.ca_file),
        "sasl_mechanism": mechanism,
        "sasl_plain_username": USER,
        "sasl_plain_password": secret,
    }


def test_kafka_python(broker, topic, mechanism, secret):
    class Tokens(KafkaPythonTokenProvider):
        def token(self):
            return secret

    settings = python_settings(broker, mechanism, secret) | {"sasl_oauth_token_provider": Tokens()}
    producer = kafka.KafkaProducer(**settings)
    producer.send(topic, b"hello").get(DEADLINE_S)
    producer.close()
    consumer = kafka.KafkaConsumer(
        topic, auto_offset_reset="earliest", consumer_timeout_ms=60_000, **settings
    )
    assert next(consumer).value == b"hello"
    consumer.close()


async def test_aiokafka(broker, topic, mechanism, secret):
    class Tokens(AbstractTokenProvider):
        async def token(self):
            return secret

    settings = python_settings(broker, mechanism, secret) | {"sasl_oauth_token_provider": Tokens()}
    async with asyncio.timeout(DEADLINE_S):
        async with aiokafka.AIOKafkaProducer(**settings) as producer:
            await producer.send_and_wait(topic, b"hello")
        async with aiokafka.AIOKafkaConsumer(topic, auto_offset_reset="earliest", **settings) as consumer:
            assert (await consumer.getone()).value == b"hello"


def assert_round_trip(*command):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=DEADLINE_S)
    assert (done.returncode, done.stdout) == (0, "hello\n"), done.stderr


@pytest.mark.parametrize(
    ("client", "mechanism"),
    [
        (client, mechanism)
        for client in ("franz-go", "sarama", "kafka-go")
        for mechanism in MECHANISMS
        if (client, mechanism) != ("kafka-go", "OAUTHBEARER")
    ],
)
def test_go(broker, topic, client, mechanism, secret):
    program = go_programs(DRIVERS / "go") / "secure"
    assert_round_trip(program, client, broker.bootstrap, broker.ca_file, mechanism, USER, secret, topic)


def test_kafkajs(broker, topic, mechanism, secret):
    program = node_package(DRIVERS / "node") / "secure.js"
    assert_round_trip("node", program, broker.bootstrap, broker.ca_file, mechanism, USER, secret, topic)


@pytest.fixture(scope="module")
def as_admin(broker):
    return "--command-config", str(broker.directory / "admin-java.properties")


@pytest.fixture(scope="module")
def tools(broker, as_admin):
    return KafkaTools(broker.bootstrap, options=as_admin)


def test_java(broker, tools, topic, mechanism, secret, tmp_path, monkeypatch):
    settings = broker.java_properties(USER, mechanism)
    if mechanism == "OAUTHBEARER":
        token = tmp_path / "token"
        token.write_text(secret)
        module = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLogin"
        settings.write_text(
            f"{settings.read_text()}sasl.jaas.config={module}Module required;\n"
            f"sasl.login.callback.handler.class={module}CallbackHandler\n"
            f"sasl.oauthbearer.token.endpoint.url={token.as_uri()}\n"
        )
        monkeypatch.setenv(
            "JDK_JAVA_OPTIONS", f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={token.as_uri()}"
        )
    tools.run("console-producer", "--topic", topic, "--command-config", str(settings), stdin="hello\n")
    assert read(broker.librdkafka(), topic, 1)[0].value() == b"hello"


def test_kafka_acls_and_kafka_configs(broker, tools, as_admin):
    rule = (
        "--allow-principal",
        "User:tool",
        "--producer",
        "--topic",
        "tool-",
        "--resource-pattern-type",
        "prefixed",
    )
    tools.run("acls", *as_admin, "--add", *rule)
    assert "operation=WRITE" in tools.run("acls", *as_admin, "--list", "--principal", "User:tool")
    entity = ("--entity-type", "users", "--entity-name", "tool")
    tools.run(
        "configs", *as_admin, *entity, "--alter", "--add-config", f"SCRAM-SHA-512=[password={PASSWORD}]"
    )
    tools.run("configs", *as_admin, *entity, "--alter", "--add-config", "producer_byte_rate=1048576")
    described = tools.run("configs", *as_admin, *entity, "--describe")
    assert "producer_byte_rate=1048576" in described
    assert "SCRAM-SHA-512=iterations=4096" in described
    write(broker.librdkafka("tool"), "tool-1", [b"x"])
    tools.run("acls", *as_admin, "--remove", "--force", *rule)
    assert "User:tool" not in broker.cli("acl", "list")


def test_kafka_streams_runs_exactly_once_with_the_documented_permissions(broker, tmp_path):
    broker.create_topics("words", "counts")
    internal = [f"{operation} topic counter-..." for operation in ("create", "read", "write", "delete")]
    ids = ("read group counter", "write transactional_id counter-...")
    broker.add_user("counter", "read topic words", "write topic counts", *ids, *internal)
    write(broker.librdkafka(), "words", [b"a", b"a", b"b"])
    with CountWords(
        broker.bootstrap, "counter", "words", "counts", tmp_path / "state", broker.java_properties("counter")
    ):
        counts = read(broker.librdkafka(), "counts", 3)
    assert [(one.key(), one.value()) for one in counts] == [(b"a", b"1"), (b"a", b"2"), (b"b", b"1")]
