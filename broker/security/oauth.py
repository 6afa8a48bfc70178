"""Verifies OAUTHBEARER tokens: signed JWTs, checked against the identity provider's key set (KIP-768)."""

from __future__ import annotations

import json
import logging
import math
import ssl
import time
from contextlib import suppress
from http.client import HTTPException, InvalidURL
from typing import Final
from urllib.parse import urlsplit
from urllib.request import HTTPSHandler, build_opener

import jwt

from broker.config.listeners import is_loopback
from broker.config.security_config import OAuthConfig, without_credentials
from broker.security.mechanisms import Identity, LoginFailed, LoginUnavailable
from wire.client.oauth import NoRedirects

log = logging.getLogger("sealog")

ALGORITHMS: Final = frozenset(
    {"RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"}
)
"""Asymmetric algorithms only: `none` proves nothing, and HMAC would let a public key serve as the secret."""
MIN_FETCH_INTERVAL_S: Final = 10
"""Any client can send a token with an unknown key id, which must not turn into a flood of requests to the provider."""
FETCH_TIMEOUT_S: Final = 5
MAX_KEY_SET_BYTES: Final = 1 << 20


class TokenVerifier:
    """Verifies OAUTHBEARER tokens (JWTs) against the keys at `jwks_url`.

    It blocks while it fetches the keys, so it belongs on one worker thread.

    Raises:
        ValueError: The configuration cannot be used.
    """

    def __init__(self, config: OAuthConfig) -> None:
        url = urlsplit(config.jwks_url)
        if url.scheme not in ("https", "file") and not (
            url.scheme == "http" and is_loopback(url.hostname or "")
        ):
            raise ValueError(
                "jwks_url must be an https: or file: URL, or an http: URL on the loopback address"
            )
        try:
            context = ssl.create_default_context(cafile=config.ca_file or None)
        except OSError as error:
            raise ValueError(f"cannot load {config.ca_file}: {error}") from error
        self._opener = build_opener(HTTPSHandler(context=context), NoRedirects)
        self._config = config
        self._keys: list[jwt.PyJWK] | None = None
        self._fetched_at = -math.inf

    def verify(self, token: str) -> Identity:
        """Check the signature, issuer, audience and validity period.

        Raises:
            LoginFailed: The token is not valid. The reason does not quote it.
            LoginUnavailable: The key set has never been fetched.
        """
        config = self._config
        try:
            header = jwt.get_unverified_header(token)
            algorithm = header.get("alg")
            if not isinstance(algorithm, str) or algorithm not in ALGORITHMS:
                raise LoginFailed("the token is not signed with an asymmetric algorithm")
            key = self._key(header.get("kid"))
            # The algorithm is the key's own, whatever the token says.
            claims = jwt.decode(
                token,
                key,
                algorithms=[key.algorithm_name],
                issuer=config.issuer,
                audience=config.audience,
                leeway=config.clock_skew_ms / 1000,
                options={"require": ["exp", "iss", "aud"]},
            )
            expires_ms = int(claims["exp"]) * 1000 + config.clock_skew_ms
        except (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError) as error:
            raise LoginFailed(f"the token is not valid: {type(error).__name__}") from None
        user = claims.get(config.principal_claim)
        if not isinstance(user, str):
            raise LoginFailed(f"the token has no claim {config.principal_claim!r}")
        return Identity(user, expires_ms)

    def _key(self, key_id: str | None) -> jwt.PyJWK:
        age_s = time.monotonic() - self._fetched_at
        is_due = age_s * 1000 >= self._config.jwks_refresh_ms
        if is_due or (age_s >= MIN_FETCH_INTERVAL_S and not self._candidates(key_id)):
            self._fetch()
        if self._keys is None:
            raise LoginUnavailable("the identity provider's keys could not be fetched")
        candidates = self._candidates(key_id)
        if len(candidates) != 1:
            raise LoginFailed("the token does not name one of the identity provider's keys")
        return candidates[0]

    def _candidates(self, key_id: str | None) -> list[jwt.PyJWK]:
        return [key for key in self._keys or () if key_id in (None, key.key_id)]

    def _fetch(self) -> None:
        """Replace the keys. If the provider is unreachable, the previous keys stay in use."""
        try:
            with self._opener.open(self._config.jwks_url, timeout=FETCH_TIMEOUT_S) as response:
                keys = _usable_keys(json.loads(response.read(MAX_KEY_SET_BYTES))["keys"])
            self._keys = [key for key in keys if key.key_type != "oct" and key.public_key_use != "enc"]
        except (
            OSError,
            HTTPException,
            ValueError,
            AttributeError,
            TypeError,
            KeyError,
            jwt.PyJWTError,
        ) as error:
            # InvalidURL quotes the part of the URL that it rejects, such as a password.
            reason = "the URL is invalid" if isinstance(error, InvalidURL) else str(error)
            url = without_credentials(self._config.jwks_url)
            log.error("cannot fetch the OAuth key set %s: %s", url, reason)
        self._fetched_at = time.monotonic()


def _usable_keys(published: object) -> list[jwt.PyJWK]:
    """Unlike `jwt.PyJWKSet`, accept a set without a usable key: it withdraws all earlier keys. Raises TypeError."""
    if not isinstance(published, list):
        raise TypeError('"keys" is not a list')
    keys = []
    for one in published:
        with suppress(jwt.PyJWTError, ValueError, TypeError, AttributeError, KeyError):  # RFC 7517, section 5
            keys.append(jwt.PyJWK(one))
    return keys
