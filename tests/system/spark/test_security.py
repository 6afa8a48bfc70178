"""The connector against secured brokers, with the Kafka connector's option names and the documented permissions."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pyspark.sql import SparkSession

from broker.security.certificates import CertificateAuthority
from pyspark_sealog.client.settings import client_settings
from pyspark_sealog.errors import SealogError
from tests.support.broker_process import CHECKOUT, free_port
from tests.support.certificates import write_certificate
from tests.support.secure import IdentityProvider
from tests.system.security.secure_broker import PASSWORD, SecureBroker
from tests.system.spark.harness.topics import Topics, wait_until
from tests.system.spark.harness.without_jvm import QueryRun, batch_reader, read_numbers, rows, save
from tests.system.spark.session import run_to_end
from wire.apis import ApiKey
from wire.client import AuthenticationError, ClientSecurity
from wire.errors import KafkaError

PERMISSIONS = ("read topic app-...", "write topic app-...", "write transactional_id spark-...")

pytestmark = pytest.mark.xdist_group("spark")


def login(broker: SecureBroker, user: str = "spark", password: str = PASSWORD) -> dict[str, str]:
    """Return the options that the guide's `secured` function builds."""
    guide = (CHECKOUT / "docs" / "guides" / "spark.md").read_text(encoding="utf-8")
    names: dict[str, Any] = {}
    exec(re.findall(r"```python\n(def secured.*?)```", guide, re.DOTALL)[0], names)
    options: dict[str, str] = names["secured"](broker.bootstrap, user, password, broker.ca_file)
    return options


def round_trip(options: dict[str, str], topic: str) -> None:
    """Use every request of the sink and the source: a batch write, an abort, a replay, an empty batch, a read."""
    sink = options | {"topic": topic}
    save(sink, rows([1]))
    failed = QueryRun(sink, "q")
    failed.abort(failed.run_tasks(0, [rows([9])]))
    for _ in range(2):
        QueryRun(sink, "q").write(0, rows([2]), rows([3]))
    QueryRun(sink, "q").write(1, rows([]))
    reader = batch_reader(options | {"subscribePattern": topic})
    wait_until("all rows are visible", lambda: len(read_numbers(reader, reader.partitions())) >= 3)
    assert read_numbers(reader, reader.partitions()) == [1, 2, 3]


@pytest.fixture(scope="module")
def provider(tmp_path_factory: pytest.TempPathFactory) -> IdentityProvider:
    return IdentityProvider(tmp_path_factory.mktemp("provider"))


@pytest.fixture(scope="module")
def mutual_tls_address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.fixture(scope="module")
def secure(
    tmp_path_factory: pytest.TempPathFactory, provider: IdentityProvider, mutual_tls_address: str
) -> Iterator[SecureBroker]:
    directory = tmp_path_factory.mktemp("secure")
    listener = f"""
        [listeners.mutual]
        listen = "{mutual_tls_address}"
        protocol = "SSL"
        client_auth = "required"
        tls = {{ cert_file = "{directory}/m.crt", key_file = "{directory}/m.key", ca_file = "{directory}/m.ca" }}
    """
    mapping = 'principal_mapping_rules = ["RULE:CN=(.*),O=Example/$1/"]'
    broker = SecureBroker(directory, security=mapping, tables=listener + provider.toml)
    write_certificate(directory, "m", broker.authority, hosts=["127.0.0.1"])
    with broker:
        broker.add_user("spark", *PERMISSIONS)
        yield broker


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", "OAUTHBEARER"])
def test_each_sasl_mechanism_works_with_the_documented_permissions(
    mechanism: str, secure: SecureBroker, provider: IdentityProvider, tmp_path: Path
) -> None:
    options = login(secure) | {"kafka.sasl.mechanism": mechanism}
    if mechanism == "OAUTHBEARER":
        (tmp_path / "token").write_text(provider.token("spark"))
        options["kafka.sasl.oauthbearer.token.endpoint.url"] = (tmp_path / "token").as_uri()
        del options["kafka.sasl.jaas.config"]
    secure.create_topics(f"app-{mechanism}", partitions=2)
    round_trip(options, f"app-{mechanism}")


@pytest.mark.parametrize("inline", [False, True])
def test_mutual_tls_with_pem_files_and_inline_pem(
    inline: bool, secure: SecureBroker, mutual_tls_address: str, tmp_path: Path
) -> None:
    files = write_certificate(tmp_path, "spark", secure.authority)
    certificate, key = Path(files.cert_file).read_text(), Path(files.key_file).read_text()
    (tmp_path / "keystore.pem").write_text(key + certificate)
    stores = {"truststore.location": secure.ca_file, "keystore.location": str(tmp_path / "keystore.pem")}
    if inline:
        authority = Path(secure.ca_file).read_text()
        stores = {
            "truststore.certificates": authority,
            "keystore.certificate.chain": certificate,
            "keystore.key": key,
        }
    stores |= {"truststore.type": "PEM", "keystore.type": "PEM"}
    options = {"kafka.bootstrap.servers": mutual_tls_address, "kafka.security.protocol": "SSL"}
    secure.create_topics(f"app-mutual-{inline}")
    round_trip(
        options | {f"kafka.ssl.{name}": value for name, value in stores.items()}, f"app-mutual-{inline}"
    )


@pytest.mark.parametrize("missing", PERMISSIONS)
def test_each_documented_permission_is_necessary(missing: str, secure: SecureBroker) -> None:
    user = "without-" + "-".join(missing.split()[:2])
    secure.add_user(user, *(rule for rule in PERMISSIONS if rule != missing))
    secure.create_topics(f"app-{user}")
    with pytest.raises(KafkaError, match=f"{missing.split()[1]}_authorization_failed"):
        round_trip(login(secure, user), f"app-{user}")


def test_a_permission_for_the_sink_id_covers_all_transactional_ids(secure: SecureBroker) -> None:
    secure.add_user("reporter", "write topic app-reports", "write transactional_id reports...")
    secure.create_topics("app-reports")
    save(login(secure, "reporter") | {"topic": "app-reports", "sinkId": "reports", "batchId": "1"}, rows([1]))
    with Topics(secure.bootstrap, **login(secure)) as topics:
        assert topics.numbers("app-reports") == [1]


def test_a_wrong_password_or_an_untrusted_broker_fails_without_retries_or_secrets(
    secure: SecureBroker, tmp_path: Path
) -> None:
    (tmp_path / "other.crt").write_text(CertificateAuthority.create().pem.certificate)
    untrusted = login(secure) | {"kafka.ssl.truststore.location": str(tmp_path / "other.crt")}
    for options in (login(secure, password=f"not-{PASSWORD}"), untrusted):
        with pytest.raises(SealogError, match=r"^authentication failed") as raised:
            save(options | {"topic": "app-any"}, rows([1]))
        assert PASSWORD not in str(raised.value) + repr(client_settings(options))


def test_a_secured_cluster_of_three_nodes(tmp_path: Path) -> None:
    def all_accept(security: ClientSecurity | None) -> bool:
        try:
            for node in nodes:
                with node.connect(security) as connection:
                    if len(connection.call(ApiKey.METADATA, 12, topics=[]).brokers) < 3:
                        return False
        except (OSError, AuthenticationError):
            return False
        return True

    (tmp_path / "secret").write_text("a secret of the cluster")
    peers = ",".join(f"{number}@127.0.0.1:{free_port()}" for number in range(3))
    shared = ["--peers", peers, "--cluster-secret-file", str(tmp_path / "secret")]
    nodes = [SecureBroker(tmp_path, f"node-{n}", args=[*shared, "--node-id", str(n)]) for n in range(3)]
    with contextlib.ExitStack() as stack:
        for node in nodes:
            node.launch()
            stack.enter_context(node)
        wait_until("the cluster is up", lambda: all_accept(None))
        nodes[0].create_topics("app-cluster", partitions=3)
        # Nodes apply changes in order, so one that knows the later user also knows the ACLs of the earlier one.
        nodes[0].add_user("spark", *PERMISSIONS)
        marker = nodes[0].add_user("marker")
        wait_until("every node knows the user", lambda: all_accept(marker))
        round_trip(login(nodes[0]), "app-cluster")


def test_a_streaming_query_in_spark_with_the_documented_permissions(
    spark: SparkSession, secure: SecureBroker, tmp_path: Path
) -> None:
    options = login(secure)
    secure.create_topics("app-in", "app-out")
    save(options | {"topic": "app-in"}, rows(range(10)))
    frame = (
        spark.readStream.format("sealog")
        .options(**options, subscribe="app-in", startingOffsets="earliest")
        .load()
    )
    writer = frame.writeStream.format("sealog").options(
        **options, topic="app-out", checkpointLocation=str(tmp_path)
    )
    run_to_end(writer.trigger(availableNow=True).start)
    with Topics(secure.bootstrap, **options) as topics:
        assert topics.numbers("app-out") == [*range(10)]
