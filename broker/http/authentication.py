"""Finds the principal of an HTTP request, with the users, tokens and certificates of a Kafka listener."""

from __future__ import annotations

import asyncio
import hmac
import os
from base64 import b64decode
from typing import Final, NamedTuple

from aiohttp import web

from broker.net.listener import ListenerSecurity
from broker.security.authenticator import Outcome
from broker.security.caller import ANONYMOUS, Caller, normalize_host
from broker.security.credentials import UserCredentials
from broker.security.mechanisms import LoginFailed, LoginUnavailable

LOGIN_CACHE_MS: Final = 60_000
"""HTTP sends the password with every request, and hashing it is slow on purpose."""
MAX_CACHED_LOGINS: Final = 1_000


class _Login(NamedTuple):
    caller: Caller
    expires_ms: int
    credentials: UserCredentials
    """The user's credentials at the login. Once they change, the login is checked again."""


class HttpAuthenticator:
    """Demands of HTTP clients what `security.listener` demands of Kafka clients."""

    def __init__(self, security: ListenerSecurity) -> None:
        self._security = security
        self._access = security.authenticator.access
        self._now_ms = security.authenticator.scheduler.now_ms
        mechanisms = set(security.listener.mechanisms)
        self._schemes = {
            scheme
            for scheme, offered in (
                ("basic", mechanisms - {"OAUTHBEARER"}),
                ("bearer", mechanisms & {"OAUTHBEARER"}),
            )
            if offered
        }
        self._cache_key = os.urandom(32)
        self._logins: dict[bytes, _Login] = {}

    async def authenticate(self, request: web.Request) -> Caller:
        """Return the caller, who is anonymous only if the listener allows that.

        Raises:
            HTTPUnauthorized: The credentials are missing or wrong.
            HTTPForbidden: The client's certificate maps to no user.
            HTTPServiceUnavailable: The credentials cannot be checked at the moment.
        """
        origin = Caller(ANONYMOUS, normalize_host(request.remote or "?"))
        proof: bytes | None
        if self._schemes:
            proof = request.headers.get("Authorization", "").encode(errors="surrogateescape")
        else:
            tls = request.get_extra_info("ssl_object")
            proof = tls.getpeercert(binary_form=True) if tls is not None else None
            if proof is None and not self._security.listener.authenticates:
                return origin
        if not proof:
            raise self._unauthorized()
        key = hmac.digest(self._cache_key, origin.host.encode() + b"\0" + proof, "sha256")
        login = self._logins.get(key)
        if (
            login is None
            or self._now_ms() >= login.expires_ms
            or login.credentials != self._access.credentials(login.caller.user)
        ):
            self._logins.pop(key, None)
            login = await self._log_in(origin, proof) if self._schemes else self._certified(origin, proof)
            if len(self._logins) >= MAX_CACHED_LOGINS:
                del self._logins[next(iter(self._logins))]
            self._logins[key] = login
        return login.caller

    def _certified(self, origin: Caller, certificate: bytes) -> _Login:
        caller = self._security.certified(origin, certificate)
        if caller is None:
            raise web.HTTPForbidden(text="the client certificate maps to no user")
        return _Login(caller, self._now_ms() + LOGIN_CACHE_MS, self._access.credentials(caller.user))

    async def _log_in(self, origin: Caller, header: bytes) -> _Login:
        checked: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()

        def done(outcome: Outcome) -> None:
            if not checked.cancelled():
                checked.set_result(outcome)

        scheme, user, secret = self._parse(header)
        # Read before the check, so that a password that changes during it is not cached as the new one.
        credentials = self._access.credentials(user)
        if scheme == "basic":
            self._security.authenticator.verify_password(origin, user, secret, done)
        else:
            self._security.authenticator.verify_token(origin, secret, done)
        outcome = await checked
        if isinstance(outcome, LoginUnavailable):
            raise web.HTTPServiceUnavailable(text="credentials cannot be checked at the moment; try again")
        if isinstance(outcome, LoginFailed):
            raise self._unauthorized()
        caller = origin._replace(principal=outcome.principal)
        self._access.audit.login(caller, f"HTTP {scheme}")
        expires_ms = self._now_ms() + LOGIN_CACHE_MS
        if scheme == "bearer":
            credentials = self._access.credentials(outcome.user)
        return _Login(caller, min(expires_ms, outcome.expires_ms or expires_ms), credentials)

    def _parse(self, header: bytes) -> tuple[str, str, str]:
        """Split an Authorization header into scheme, user and secret. A token has no user."""
        try:
            scheme, _, value = header.decode().partition(" ")
            scheme, user, secret = scheme.lower(), "", value.strip()
            if scheme == "basic":
                user, _, secret = b64decode(secret, validate=True).decode().partition(":")
        except ValueError:
            raise self._unauthorized() from None
        if scheme not in self._schemes:
            raise self._unauthorized()
        return scheme, user, secret

    def _unauthorized(self) -> web.HTTPUnauthorized:
        challenge = (
            'Basic realm="sealog", charset="UTF-8"' if "basic" in self._schemes else 'Bearer realm="sealog"'
        )
        return web.HTTPUnauthorized(
            text="valid credentials are required", headers={"WWW-Authenticate": challenge}
        )
