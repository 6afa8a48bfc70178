"""Listener settings, principal mapping, connection limits and client properties."""

import pickle
import ssl

import pytest

from broker.config.broker_config import Limits, listeners_of, read_settings, validated
from broker.config.sources import ConfigError
from broker.net.connection_limits import ConnectionLimits
from broker.security.caller import Caller
from broker.security.certificates import CertificateAuthority
from broker.security.tls import PrincipalMapper
from tests.unit.broker.security.world import Client, World
from txn.ledger import Ledger, Policy, Resource
from wire.admin import cluster, inspection
from wire.apis import ApiKey
from wire.client import ClientSecurity, read_properties


def load(**values):
    settings = read_settings(None, {})
    for name, value in values.items():
        settings.add((name,), value, "argument")
    return validated(settings)


@pytest.mark.parametrize(
    ("text", "address"),
    [("PLAINTEXT://host:9092", ("host", 9092)), ("[::1]:9092", ("::1", 9092)), ("host:1", ("host", 1))],
)
def test_advertised_addresses_are_parsed(text, address):
    assert listeners_of(load(advertised_listener=text))[0].advertised == address


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"advertised_listener": "0.0.0.0:9092"}, "cannot connect"),
        ({"advertised_listener": "PLAINTEXT://[::]:9092"}, "cannot connect"),
        ({"advertised_listener": "host:0"}, "cannot connect"),
        ({"advertised_listener": "a:1,b:2"}, "not HOST:PORT"),
        ({"advertised_listener": "PLAINTEXT://a:1,PLAINTEXT://b:2"}, "further listeners"),
        ({"listen": "SASL_SSL://host:9092"}, "which is PLAINTEXT"),
        ({"security": {"protocol": "SSL"}}, r"\[security.tls\]"),
        ({"security": {"protocol": "SASL_PLAINTEXT", "mechanisms": ["OAUTHBEARER"]}}, r"\[security.oauth\]"),
        ({"security": {"super_users": ["admin"]}}, "super_users"),
        ({"security": {"authorisation": True}}, "did you mean security.authorization"),
        ({"listeners": {"default": {"listen": "a:1", "protocol": "PLAINTEXT"}}}, "cannot name"),
        (
            {"listeners": {"a": {"listen": "a:1", "protocol": "PLAINTEXT", "client_auth": "required"}}},
            "does not use",
        ),
    ],
)
def test_settings_that_cannot_work_are_refused_at_start(settings, message):
    with pytest.raises(ConfigError, match=message):
        load(**settings)


def test_principal_mapping_rules():
    mapper = PrincipalMapper(["RULE:^CN=(.*?),OU=Services.*$/$1/", r"RULE:^CN=(.*?),O=(.*?)$/$1\/$2/L"])
    assert mapper.user_of_subject("CN=Billing,OU=Services,O=X") == "Billing"
    assert mapper.user_of_subject("CN=Alice,O=X") == "alice/x"
    assert mapper.user_of_subject("O=X") is None
    assert PrincipalMapper(["DEFAULT"]).user_of_subject("CN=a,O=X") == "CN=a,O=X"
    for rule in ("RULE:(/x/", "RULE:a/$2/", "default"):
        with pytest.raises(ValueError, match="principal mapping rule"):
            PrincipalMapper([rule])


@pytest.mark.parametrize(
    ("subject", "in_java"),
    [
        (
            "1.2.840.113549.1.9.1=a@b,2.5.4.5=42,CN=alice",
            "1.2.840.113549.1.9.1=#1603614062,2.5.4.5=#13023432,CN=alice",
        ),
        (r"CN=a=b#c\,d\;,OU=\ \ é\ \ ,2.5.4.12=é", r"CN=a\=b\#c\,d\;,OU=\ \ é\ \ ,2.5.4.12=#0c02c3a9"),
        ("UID=u+CN=n,DC=example,STREET=s,ST=t,L=l,C=DE", "CN=n+UID=u,DC=example,STREET=s,ST=t,L=l,C=DE"),
        ("2.5.4.13=" + "x" * 130, "2.5.4.13=#0c8182" + "78" * 130),
    ],
)
def test_a_subject_is_spelled_as_by_java_17(subject, in_java):
    certificate = CertificateAuthority.create().issue(subject).certificate
    assert PrincipalMapper.subject_of(ssl.PEM_cert_to_DER_cert(certificate)) == in_java


class Connected:
    def __init__(self, limits, host, owner=""):
        self.host, self.is_open = host, True
        limits.add(self)
        if owner is not None:
            limits.authenticated(self, owner)

    def disconnect(self, reason):
        self.is_open = False


def test_connections_are_limited_per_address():
    limits = ConnectionLimits(
        Limits(connections_per_address=2, unauthenticated_connections_per_address=1),
        Ledger(Policy(exempt=("", "User:admin"))),
    )
    oldest, first = Connected(limits, "a", None), Connected(limits, "a", None)
    assert (oldest.is_open, first.is_open) == (False, True)
    limits.authenticated(first, "User:alice")
    assert Connected(limits, "a").is_open
    assert not Connected(limits, "a").is_open
    assert all(Connected(limits, host).is_open for host in ("b", None, None, None))
    limits.remove(first)
    assert Connected(limits, "a").is_open
    assert Connected(limits, "a", "User:admin").is_open


def test_at_the_total_limit_a_stranger_makes_room_and_peers_get_in():
    limits = ConnectionLimits(Limits(), Ledger(Policy(limits={Resource.CONNECTIONS: 2})))
    known, stranger = Connected(limits, "a"), Connected(limits, "b", None)
    assert Connected(limits, "c").is_open
    assert (known.is_open, stranger.is_open, Connected(limits, "d").is_open) == (True, False, False)
    assert Connected(limits, None).is_open


def test_java_and_librdkafka_properties_mean_the_same(tmp_path):
    java = tmp_path / "java.properties"
    java.write_text(
        "# a comment\nsecurity.protocol = sasl_ssl\nsasl.mechanism: PLAIN\nssl.truststore.type=PEM\n"
        "ssl.truststore.location=/ca.pem\nsasl.jaas.config=org.apache.PlainLoginModule required \\\n"
        '  username="alice" \\\n  password="se cr;et\\\\"=";\n'
    )
    native = {"security.protocol": "SASL_SSL", "sasl.mechanisms": "PLAIN", "ssl.ca.location": "/ca.pem"}
    security = ClientSecurity.from_properties(
        native | {"sasl.username": "alice", "sasl.password": 'se cr;et"='}
    )
    assert (
        ClientSecurity.from_properties(read_properties(str(java)))
        == security
        == pickle.loads(pickle.dumps(security))
    )
    assert "cr;et" not in repr(security)
    with pytest.raises(ValueError, match="PEM"):
        ClientSecurity.from_properties({"ssl.truststore.location": "trust.jks"})


def test_reports_on_the_cluster_give_the_addresses_of_the_callers_listener():
    """`sealog cluster status` connects to these addresses, and reports a node that does not answer as unreachable."""
    world = World(3)
    for node_id, member in world.sim.members.items():
        member.other_listeners["outside"] = f"outside-{node_id}", 9093
    world.scheduler.advance(2_000)
    caller = Caller("User:admin", "10.0.0.7", "outside")
    client = Client(world.sim.controller().node, world.scheduler, caller=caller)
    expected = {node_id: f"outside-{node_id}:9093" for node_id in world.sim.members}
    for report in (
        client.ask_private(ApiKey.SEALOG_INSPECT, inspection.DescribeNode()).node,
        client.ask_private(ApiKey.SEALOG_CLUSTER, cluster.Status()),
    ):
        assert {one.id: one.address for one in report.nodes} == expected
