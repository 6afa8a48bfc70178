"""The SASL state of one connection (KIP-43, KIP-152), with re-authentication (KIP-368).

    unauthenticated --SaslHandshake, SaslAuthenticate...--> authenticated --the same again--> authenticated

Any failure or message out of order ends the connection. A connection never changes its principal or mechanism.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from broker.security.authenticator import Authenticator, Outcome
from broker.security.caller import Caller
from broker.security.mechanisms import (
    Identity,
    LoginFailed,
    LoginUnavailable,
    ScramExchange,
    parse_bearer,
    parse_plain,
)
from wire.apis import ApiKey
from wire.errors import ErrorCode, KafkaError
from wire.framing import FrameReader
from wire.scram import ScramMechanism

MAX_REQUEST_BYTES: Final = 64 << 10
"""The largest request before authentication, and the largest SASL message."""
MAX_REQUESTS: Final = 8
"""Requests that a connection may send before it has authenticated."""
MAX_LIFETIME_MS: Final = 365 * 86_400_000
CLOSE_DELAY_MS: Final = 100
"""Lets the response that explains a failure leave before the connection is closed."""

_SASL_APIS: Final = frozenset({ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE})


class SaslReply(NamedTuple):
    """The content of a successful SaslAuthenticate response."""

    message: bytes
    session_lifetime_ms: int = 0


class Login:
    """Authenticates one connection.

    Args:
        origin: The client's address and listener.
        on_success: Called with the authenticated caller after the first login.
        close: Closes the connection for the given reason.
    """

    def __init__(
        self,
        authenticator: Authenticator,
        mechanisms: Sequence[str],
        origin: Caller,
        on_success: Callable[[Caller], None],
        close: Callable[[str], None],
    ) -> None:
        self.mechanisms = mechanisms
        self.bare_messages: FrameReader | None = None
        """Set during a login after SaslHandshake v0, whose messages have a length but no Kafka header."""
        self._authenticator = authenticator
        self._scheduler = authenticator.scheduler
        self._origin = origin
        self._on_success = on_success
        self._close = close
        self._user: str | None = None
        self._mechanism = ""
        self._in_progress = False
        self._scram: ScramExchange | None = None
        self._expires_ms: int | None = None
        self._requests = 0
        self._has_failed = False

    def refusal(self, api_key: int) -> str | None:
        """Why a request for this API must close the connection instead of being decoded; None if it may go on."""
        if self._has_failed:
            return "authentication failed"
        if self._user is None:
            self._requests += 1
            if self._requests > MAX_REQUESTS:
                return f"more than {MAX_REQUESTS} requests before authentication"
            if api_key not in _SASL_APIS and api_key != ApiKey.API_VERSIONS:
                return f"a {ApiKey(api_key).name} request before authentication; the listener requires SASL"
        elif self._expires_ms is not None and self._scheduler.monotonic_ms() >= self._expires_ms:
            return None if api_key in _SASL_APIS else "the SASL session has expired"
        return None

    def handshake(self, mechanism: str, version: int) -> None:
        """Begin a login. `version` is that of the SaslHandshake request.

        Raises:
            KafkaError: UNSUPPORTED_SASL_MECHANISM or ILLEGAL_SASL_STATE. The connection will be closed.
        """
        if self._in_progress:
            raise self._fail(ErrorCode.illegal_sasl_state, "a SASL login is already in progress")
        if mechanism not in self.mechanisms or self._mechanism not in ("", mechanism):
            self._authenticator.access.audit.login_failed(
                self._origin, mechanism[:32], "unsupported mechanism"
            )
            raise self._fail(ErrorCode.unsupported_sasl_mechanism, "unsupported SASL mechanism")
        self._mechanism = mechanism
        self._in_progress = True
        self.bare_messages = FrameReader(MAX_REQUEST_BYTES) if version == 0 else None

    def authenticate(self, message: bytes, done: Callable[[SaslReply | KafkaError], None]) -> None:
        """Process one SASL message. The caller must not pass another before `done` is called."""
        if not self._in_progress:
            done(self._fail(ErrorCode.illegal_sasl_state, "SaslAuthenticate without a SaslHandshake"))
            return
        authenticator, origin = self._authenticator, self._origin
        reply = b""
        claimed: str | None = None

        def finish(outcome: Outcome) -> None:
            self._finish(outcome, claimed, reply, done)

        try:
            if len(message) > MAX_REQUEST_BYTES:
                raise LoginFailed("the SASL message is too large")
            scram = ScramMechanism.named(self._mechanism)
            if scram is not None and self._scram is None:
                self._scram = authenticator.start_scram(scram, message)
                done(SaslReply(self._scram.challenge))
            elif self._scram is not None:
                reply = self._scram.finish(message)
                authenticator.conclude(origin, self._mechanism, Identity(self._scram.user), finish)
            elif self._mechanism == "PLAIN":
                authenticator.verify_password(origin, *parse_plain(message), finish)
            else:
                token, claimed = parse_bearer(message)
                authenticator.verify_token(origin, token, finish)
        except LoginFailed as failure:
            authenticator.conclude(origin, self._mechanism, failure, finish)

    def _finish(
        self,
        outcome: Outcome,
        claimed: str | None,
        reply: bytes,
        done: Callable[[SaslReply | KafkaError], None],
    ) -> None:
        self._in_progress, self._scram, self.bare_messages = False, None, None
        if self._has_failed:
            return  # The connection is closed, or about to be.
        access = self._authenticator.access
        audit, has_password = access.audit, self._mechanism != "OAUTHBEARER"
        if isinstance(outcome, LoginUnavailable):
            # Clients give up on SASL_AUTHENTICATION_FAILED, but they reconnect after a disconnection.
            self._has_failed = True
            self._close(str(outcome))
            return
        if isinstance(outcome, Identity):
            caller = self._origin._replace(principal=outcome.principal)
            is_deleted = has_password and not access.credentials(outcome.user)
            if {self._user, claimed} <= {None, outcome.user} and not is_deleted:
                if has_password:
                    access.password_logins[self._revoke] = outcome.user
                audit.login(caller, self._mechanism)
                is_first, self._user = self._user is None, outcome.user
                if is_first:
                    self._on_success(caller)
                done(SaslReply(reply, self._start_session(outcome)))
                return
            reason = "the user was deleted" if is_deleted else "the credential belongs to another user"
            audit.login_failed(caller, self._mechanism, reason)
        message = f"Authentication failed: invalid credentials with SASL mechanism {self._mechanism}"
        done(self._fail(ErrorCode.sasl_authentication_failed, message))

    def end(self) -> None:
        """Report that the connection is gone."""
        self._has_failed = True
        self._authenticator.access.password_logins.pop(self._revoke, None)

    def _revoke(self) -> None:
        self._fail(ErrorCode.sasl_authentication_failed, "the user was deleted")

    def _start_session(self, identity: Identity) -> int:
        """The session's lifetime in milliseconds; 0 if it does not expire."""
        lifetime_ms = self._authenticator.access.config.max_session_ms
        if identity.expires_ms is not None:
            left_ms = max(1, identity.expires_ms - self._scheduler.now_ms())
            lifetime_ms = min(left_ms, lifetime_ms or MAX_LIFETIME_MS)
        self._expires_ms = self._scheduler.monotonic_ms() + lifetime_ms if lifetime_ms else None
        return lifetime_ms

    def _fail(self, code: ErrorCode, message: str) -> KafkaError:
        self._has_failed = True
        self._scheduler.call_later(CLOSE_DELAY_MS, self._close, message)
        return KafkaError(code, message)
