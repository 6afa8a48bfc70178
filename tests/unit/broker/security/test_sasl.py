"""SASL on simulated connections: logins, re-authentication, and hostile clients."""

import base64
import contextlib
import json

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from broker.security.authenticator import MAX_CHECKS_PER_ADDRESS, MAX_PENALTY_MS
from broker.security.credentials import Credential
from broker.security.login import MAX_REQUEST_BYTES, MAX_REQUESTS
from broker.security.mechanisms import LoginFailed, ScramExchange, parse_bearer, parse_plain
from tests.support.campaigns import campaign_size
from tests.support.secure import upsertions
from tests.support.sim.node import ConnectionClosed
from tests.unit.broker.security.world import World
from wire import codec
from wire.apis import APIS, ApiKey
from wire.client import AuthenticationError, ClientSecurity, sasl
from wire.errors import ErrorCode
from wire.scram import ScramMechanism

MECHANISMS = ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"]
INITIAL = {
    "initial_users": {
        "admin": tuple(Credential.from_password(m, "pw", b"salt").to_text() for m in ScramMechanism)
    }
}


def log_in(client, user, password, mechanism="PLAIN"):
    """Returns the session's lifetime in milliseconds. Raises AuthenticationError."""
    responses = []

    def exchange(message):
        responses.append(client.call(ApiKey.SASL_AUTHENTICATE, auth_bytes=message))
        if responses[-1].error_code:
            raise AuthenticationError(responses[-1].error_message)
        return responses[-1].auth_bytes

    assert not client.call(ApiKey.SASL_HANDSHAKE, mechanism=mechanism).error_code
    sasl.authenticate(
        ClientSecurity(protocol="SASL_SSL", mechanism=mechanism, username=user, password=password), exchange
    )
    return codec.to_ms(responses[-1].session_lifetime)


def is_served(client):
    client.send(ApiKey.METADATA, 12, topics=None)
    return not client.closed


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.parametrize("password", ["right", "wrong"])
def test_handshake_v0_is_followed_by_bare_messages(world, monkeypatch, mechanism, password):
    world.change(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions("old", "right"))
    client, written = world.sasl_client(), []
    assert not client.ask(ApiKey.SASL_HANDSHAKE, 0, mechanism=mechanism).error_code

    def exchange(message):
        written.clear()
        for part in (len(message).to_bytes(4, "big"), message):
            client.session.received(part)
        world.scheduler.run_until(lambda: bool(written) or client.closed)
        if client.closed:
            raise AuthenticationError("closed")
        reply = b"".join(written)
        assert int.from_bytes(reply[:4], "big") == len(reply) - 4
        return reply[4:]

    security = ClientSecurity(protocol="SASL_SSL", mechanism=mechanism, username="old", password=password)
    with monkeypatch.context() as patch:
        patch.setattr(client, "write", written.extend)
        if password == "wrong":
            with pytest.raises(AuthenticationError, match="closed"):
                sasl.authenticate(security, exchange)
            return
        sasl.authenticate(security, exchange)
    assert client.session.caller.principal == "User:old"
    assert client.ask(ApiKey.METADATA, 1, topics=None).brokers


def test_scram_matches_the_example_of_rfc_7677():
    salt = base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")
    credential = Credential.from_password(ScramMechanism.SHA_256, "pencil", salt)
    nonce = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    exchange = ScramExchange(
        ScramMechanism.SHA_256, b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO", lambda *_: credential, nonce
    )
    final = f"c=biws,r=rOprNGfwEbeRWgbNEkqO{nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    assert exchange.finish(final.encode()) == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    replayed = ScramExchange(
        ScramMechanism.SHA_256, b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO", lambda *_: credential, "new"
    )
    with pytest.raises(LoginFailed, match="nonce"):
        replayed.finish(final.encode())


def test_a_user_logs_in_until_its_password_changes_or_it_is_deleted(world):
    name = "zoë,=x"
    world.change(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions(name, "pässword"))
    for mechanism in MECHANISMS:
        client = world.sasl_client()
        assert log_in(client, name, "pässword", mechanism) == 0
        client.call(ApiKey.DESCRIBE_LOG_DIRS)
        assert (
            world.events("denied")[-1]["principal"]
            == world.events("login")[-1]["principal"]
            == f"User:{name}"
        )
    world.change(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions(name, "new"))
    with pytest.raises(AuthenticationError):
        log_in(world.sasl_client(), name, "pässword")
    log_in(world.sasl_client(), name, "new")
    world.change(
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS, deletions=[{"name": name, "mechanism": n} for n in (1, 2)]
    )
    with pytest.raises(AuthenticationError):
        log_in(world.sasl_client(), name, "new")
    assert "pässword" not in json.dumps(world.audit, ensure_ascii=False)


def test_a_deleted_initial_user_stays_deleted_after_a_restart():
    world = World(security=INITIAL)
    log_in(world.sasl_client(), "admin", "pw")
    world.change(
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS, deletions=[{"name": "admin", "mechanism": n} for n in (1, 2)]
    )
    world.sim.restart()
    with pytest.raises(AuthenticationError):
        log_in(world.sasl_client(), "admin", "pw")


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_an_unknown_user_and_a_wrong_password_fail_alike_and_end_the_connection(mechanism):
    world = World(security=INITIAL)
    messages = set()
    for user in ("admin", "nobody"):
        client = world.sasl_client()
        with pytest.raises(AuthenticationError) as refused:
            log_in(client, user, "wrong", mechanism)
        messages.add(str(refused.value))
        assert not is_served(client)
    assert len(messages) == 1
    assert [event["principal"] for event in world.events("login_failed")] == ["User:admin", "User:nobody"]


def test_guessing_slows_down_all_logins_from_that_address_only():
    world = World(security=INITIAL)

    def duration_ms(password, **where):
        started_ms = world.scheduler.monotonic_ms()
        with contextlib.suppress(AuthenticationError):
            log_in(world.sasl_client(**where), "admin", password, "SCRAM-SHA-256")
        return world.scheduler.monotonic_ms() - started_ms

    durations = [duration_ms("wrong") for _ in range(15)]
    assert durations[0] >= 100
    assert min(durations[-1], duration_ms("pw")) >= MAX_PENALTY_MS
    assert duration_ms("pw", host="10.0.0.8") == 0
    world.scheduler.advance(31_000)
    assert duration_ms("pw") == 0


def test_one_address_cannot_fill_the_queue_of_password_checks():
    world = World(security=INITIAL)
    waiting = []
    world.run = lambda check, done: waiting.append(check)
    clients = [world.sasl_client() for _ in range(MAX_CHECKS_PER_ADDRESS + 1)] + [
        world.sasl_client(host="10.0.0.8")
    ]
    for client in clients:
        client.call(ApiKey.SASL_HANDSHAKE, mechanism="PLAIN")
        client.send(ApiKey.SASL_AUTHENTICATE, 2, auth_bytes=b"\0admin\0guess")
    world.scheduler.advance(200)
    assert len(waiting) == MAX_CHECKS_PER_ADDRESS + 1
    assert [client for client in clients if client.closed] == [clients[-2]]


def test_a_session_expires_unless_the_same_user_authenticates_again():
    world = World(security=INITIAL | {"max_session_ms": 1_000})
    world.change(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions("alice", "pw"))
    renewing, lapsing, switching = clients = [world.sasl_client() for _ in range(3)]
    assert [log_in(client, "alice", "pw") for client in clients] == [1_000] * 3
    world.scheduler.advance(1_001)
    log_in(renewing, "alice", "pw")
    with pytest.raises(AuthenticationError):
        log_in(switching, "admin", "pw")
    assert [is_served(client) for client in (renewing, lapsing, switching)] == [True, False, False]


@pytest.mark.parametrize("revocation", ["deleted", "new password"])
def test_a_scram_login_that_began_before_a_revocation_cannot_be_finished_after_it(world, revocation):
    """A re-authentication has no deadline, so a client could otherwise keep one in reserve for any time."""
    world.change(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions("alice", "pw"))
    client = world.sasl_client()
    log_in(client, "alice", "pw", "SCRAM-SHA-256")
    change = (
        {"deletions": [{"name": "alice", "mechanism": number} for number in (1, 2)]}
        if revocation == "deleted"
        else {"upsertions": upsertions("alice", "new")}
    )
    call = client.call

    def revoke_before_the_proof(key, **fields):
        if b",p=" in fields.get("auth_bytes", b""):
            world.change(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, **change)
        return call(key, **fields)

    client.call = revoke_before_the_proof
    with pytest.raises(ConnectionClosed if revocation == "deleted" else AuthenticationError):
        log_in(client, "alice", "pw", "SCRAM-SHA-256")
    assert not is_served(client)


def test_deleting_a_user_closes_its_connections_but_a_new_password_does_not(world):
    clients = {user: world.sasl_client() for user in ("alice", "bob")}
    for user, client in clients.items():
        world.change(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions(user, "pw"))
        log_in(client, user, "pw", "PLAIN")
    deletions = [{"name": "alice", "mechanism": number} for number in (1, 2)]
    world.change(
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS, deletions=deletions, upsertions=upsertions("bob", "new")
    )
    assert clients["alice"].closed
    assert is_served(clients["bob"])
    assert list(world.node.access.password_logins.values()) == ["bob"]


def test_no_other_api_is_served_before_authentication():
    world = World(security={"authorization": False})
    for spec in APIS.values():
        if spec.key not in (ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE):
            client = world.sasl_client()
            request = codec.build_request(spec.key, spec.max_version, None) if not spec.is_private else None
            client.session.received(
                codec.encode_request(spec.key, spec.max_version, 1, "c", request)
                if request
                else b"\0\0\0\x0b" + spec.key.to_bytes(2, "big") + b"\0\0\0\0\0\1\0\0\x80"
            )
            assert client.closed, spec.name


def test_a_request_pipelined_behind_a_wrong_password_is_not_served():
    world = World(security=INITIAL | {"authorization": False})
    client = world.sasl_client()
    client.send(ApiKey.SASL_HANDSHAKE, 1, mechanism="PLAIN")
    client.send(ApiKey.SASL_AUTHENTICATE, 2, auth_bytes=b"\0admin\0wrong")
    client.send(ApiKey.METADATA, 12, topics=[{"name": "created"}])
    world.scheduler.advance(1_000)
    assert client.closed
    assert not list(world.node.topics)


def test_requests_are_few_and_small_before_authentication():
    world = World(security=INITIAL)
    chatty, large, known = (world.sasl_client() for _ in range(3))
    for _ in range(MAX_REQUESTS + 1):
        chatty.send(ApiKey.API_VERSIONS, 0)
    log_in(known, "admin", "pw")
    for client in (large, known):
        client.session.received((MAX_REQUEST_BYTES + 1).to_bytes(4, "big"))
    assert (chatty.closed, large.closed, known.closed) == (True, True, False)


def test_out_of_order_and_unknown_mechanisms():
    world = World()
    response = world.sasl_client(["PLAIN"]).call(ApiKey.SASL_HANDSHAKE, mechanism="SCRAM-SHA-256")
    assert (response.error_code, response.mechanisms) == (ErrorCode.unsupported_sasl_mechanism, ("PLAIN",))
    assert world.sasl_client().call(ApiKey.SASL_AUTHENTICATE).error_code is ErrorCode.illegal_sasl_state
    assert (
        world.client().call(ApiKey.SASL_HANDSHAKE, mechanism="PLAIN").error_code
        is ErrorCode.illegal_sasl_state
    )


@pytest.mark.parametrize("message", [b"admin\0alice\0pw", b"\0alice\0", b"alice", b"\0\xff\0pw"])
def test_bad_plain_messages(message):
    with pytest.raises(LoginFailed):
        parse_plain(message)


def test_bearer_messages():
    assert parse_bearer(b"n,a=bob,\x01host=h\x01auth=Bearer a.b.c\x01x=y\x01\x01") == ("a.b.c", "bob")
    with pytest.raises(LoginFailed):
        parse_bearer(b"n,,\x01auth=Bearer a\x01auth=Bearer b\x01\x01")


WORDS = [
    b"n,,",
    b"n=admin",
    b",r=x",
    b",",
    b"c=biws",
    b",p=",
    b"AAAA",
    b"=",
    b"\0",
    b"admin",
    b"\x01",
    b"auth=Bearer x",
]
MESSAGES = st.lists(st.sampled_from(WORDS) | st.binary(max_size=4), max_size=7).map(b"".join)
FRAMES = st.one_of(
    st.sampled_from([*MECHANISMS, "OAUTHBEARER", ""]).map(
        lambda one: (ApiKey.SASL_HANDSHAKE, 1, {"mechanism": one})
    ),
    st.tuples(st.just(ApiKey.SASL_AUTHENTICATE), st.integers(0, 2), st.builds(dict, auth_bytes=MESSAGES)),
    st.just((ApiKey.SASL_AUTHENTICATE, 2, {"auth_bytes": b"n,,n=admin,r=x"})),
    st.just((ApiKey.API_VERSIONS, 3, {"client_software_name": "a", "client_software_version": "1"})),
)


@pytest.fixture(scope="module")
def fuzzed():
    return World(security=INITIAL | {"authorization": False, "failed_login_delay_ms": 0})


@settings(
    max_examples=campaign_size("SEALOG_LOGIN_FUZZ_EXAMPLES", 300, soak=30_000),
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
@given(
    mechanism=st.sampled_from([*MECHANISMS, "OAUTHBEARER"]),
    frames=st.lists(FRAMES, max_size=4),
    damage=st.lists(st.tuples(st.integers(0, 400), st.integers(0, 255)), max_size=2),
)
def test_fuzzed_logins_neither_crash_nor_get_in(fuzzed, caplog, mechanism, frames, damage):
    frames = [
        (ApiKey.SASL_HANDSHAKE, 1, {"mechanism": mechanism}),
        *frames,
        (ApiKey.METADATA, 12, {"topics": [{"name": "in"}]}),
    ]
    stream = bytearray().join(
        codec.encode_request(key, version, 1, "fuzz", codec.build_request(key, version, None, **fields))
        for key, version, fields in frames
    )
    for position, byte in damage:
        stream[position % len(stream)] = byte
    client = fuzzed.sasl_client([*MECHANISMS, "OAUTHBEARER"])
    client.write = lambda buffers: None
    client.session.received(bytes(stream))
    fuzzed.scheduler.advance(200)
    assert not fuzzed.events("login")
    assert not list(fuzzed.node.topics)
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
