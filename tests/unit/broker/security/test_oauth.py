"""Token verification."""

import base64
import hashlib
import hmac
import json
import time

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from hypothesis import given
from hypothesis import strategies as st

from broker.config.security_config import OAuthConfig
from broker.security import oauth
from broker.security.mechanisms import LoginFailed, LoginUnavailable
from tests.support.secure import AUDIENCE, ISSUER, IdentityProvider


@pytest.fixture(scope="module")
def provider(tmp_path_factory):
    return IdentityProvider(tmp_path_factory.mktemp("provider"))


def verifier_of(url):
    return oauth.TokenVerifier(OAuthConfig(jwks_url=url, issuer=ISSUER, audience=AUDIENCE))


@pytest.fixture(scope="module")
def verifier(provider):
    return verifier_of(provider.jwks.as_uri())


def encoded(value):
    return (
        base64.urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode())
        .decode()
        .rstrip("=")
    )


def test_a_valid_token_names_its_user_and_its_expiry(provider, verifier):
    expiry = int(time.time()) + 600
    assert verifier.verify(provider.token("alice", exp=expiry, aud=["x", AUDIENCE])) == (
        "alice",
        expiry * 1000 + 30_000,
    )


@pytest.mark.parametrize(
    "claims",
    [
        {"exp": 1},
        {"exp": None},
        {"nbf": 1 << 40},
        {"iss": ISSUER[:-1]},
        {"iss": None},
        {"aud": "other"},
        {"aud": None},
        {"sub": None},
        {"sub": 7},
    ],
    ids=str,
)
def test_wrong_claims_are_refused(provider, verifier, claims):
    with pytest.raises(LoginFailed):
        verifier.verify(provider.token("alice", **claims))


def test_forged_tokens_are_refused(provider, verifier, tmp_path):
    header, _, signature = provider.token("alice").split(".")
    claims = encoded(provider.claims("admin"))
    public = provider.key.public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    confused = f"{encoded({'alg': 'HS256', 'kid': 'first'})}.{claims}"
    stranger = IdentityProvider(tmp_path)
    for token in (
        f"{header}.{claims}.{signature}",
        f"{header}.{claims}.",
        f"{encoded({'alg': 'none', 'kid': 'first'})}.{claims}.",
        f"{confused}.{encoded(hmac.digest(public, confused.encode(), hashlib.sha256))}",
        stranger.token("admin"),
        jwt.encode(
            provider.claims("admin"), stranger.key, "RS256", {"kid": "x", "jku": stranger.jwks.as_uri()}
        ),
    ):
        with pytest.raises(LoginFailed) as refused:
            verifier.verify(token)
        assert claims not in str(refused.value)


JSON = st.recursive(
    st.none() | st.integers() | st.sampled_from(["RS256", "ES256", "first", ""]), st.lists, max_leaves=3
)


@given(
    header=st.dictionaries(st.sampled_from(["alg", "kid", "crit", "b64"]), JSON) | JSON,
    rest=st.binary(max_size=9),
)
def test_any_header_is_refused_cleanly(verifier, header, rest):
    with pytest.raises(LoginFailed):
        verifier.verify(f"{encoded(header)}.{encoded(rest)}.{encoded(rest)}")


def test_rotated_keys_are_fetched_but_not_for_every_unknown_key_id(tmp_path, monkeypatch):
    old = IdentityProvider(tmp_path)
    verifier = verifier_of(old.jwks.as_uri())
    verifier.verify(old.token("alice"))
    new = IdentityProvider(tmp_path, "second")
    with pytest.raises(LoginFailed):
        verifier.verify(new.token("alice"))
    monkeypatch.setattr(oauth, "MIN_FETCH_INTERVAL_S", 0)
    verifier.verify(new.token("alice"))
    new.jwks.unlink()
    with pytest.raises(LoginFailed):
        verifier.verify(old.token("alice"))
    verifier.verify(new.token("alice"))
    with pytest.raises(LoginUnavailable):
        verifier_of(new.jwks.as_uri()).verify(new.token("alice"))


def test_keys_are_not_fetched_over_plain_http():
    with pytest.raises(ValueError, match="https"):
        verifier_of("http://issuer.example/jwks")


@pytest.mark.parametrize("keys", [[], [{"kty": "unknown"}], [{"kty": "RSA", "n": 1}, None]])
def test_a_key_set_without_a_usable_key_withdraws_the_old_keys(tmp_path, monkeypatch, keys):
    provider = IdentityProvider(tmp_path)
    verifier = verifier_of(provider.jwks.as_uri())
    verifier.verify(provider.token("alice"))
    provider.jwks.write_text(json.dumps({"keys": keys}))
    monkeypatch.setattr(verifier, "_fetched_at", time.monotonic() - 3_600)
    with pytest.raises(LoginFailed, match="does not name one of"):
        verifier.verify(provider.token("alice"))
