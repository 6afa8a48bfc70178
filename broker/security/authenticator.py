"""Checks passwords and tokens for every listener of a node, off the event loop, and slows down guessing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, Protocol

from broker.security.access import AccessControl
from broker.security.caller import Caller, is_valid_user_name
from broker.security.credentials import Credential, decoy
from broker.security.mechanisms import Identity, LoginFailed, LoginUnavailable, ScramExchange
from storage.io.clock import Scheduler
from wire.scram import ScramMechanism

FREE_FAILURES: Final = 3
"""Failed logins from one address before all of its logins are delayed."""
MAX_PENALTY_MS: Final = 1_000
FORGET_FAILURES_MS: Final = 30_000
MAX_TRACKED_ADDRESSES: Final = 10_000
MAX_CHECKS_PER_ADDRESS: Final = 64
"""Password and token checks that may be waiting. This keeps one address from filling the workers' queues."""

Outcome = Identity | LoginFailed
Done = Callable[[Outcome], None]


class Worker(Protocol):
    """Runs slow checks on another thread."""

    def run(self, check: Callable[[], Identity], done: Done) -> None:
        """Call `done` on the event loop with what `check` returns or raises."""
        ...


class Authenticator:
    """Every method with a `done` calls it exactly once, on the event loop.

    `origin` gives the client's address and listener; its principal is ignored.

    Args:
        tokens: The function that verifies a token and the worker it runs on; None without OAuth. Tokens have their
            own worker so that a slow identity provider does not hold up password logins.
        random_bytes: A cryptographically secure source.
    """

    def __init__(
        self,
        access: AccessControl,
        scheduler: Scheduler,
        passwords: Worker,
        tokens: tuple[Callable[[str], Identity], Worker] | None,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self.access = access
        self.scheduler = scheduler
        self._passwords = passwords
        self._tokens = tokens
        self._random_bytes = random_bytes
        self._decoy_secret = random_bytes(32)
        self._checking: Counter[str] = Counter()
        self._failures: dict[str, tuple[int, int]] = {}
        """By address, oldest first: the number of recent failures and the time of the last one."""

    def verify_password(self, origin: Caller, user: str, password: str, done: Done) -> None:
        """Check a user name and password against the user's SCRAM credentials."""
        if not self.access.is_current:
            done(LoginUnavailable("this node has not caught up with the cluster metadata", user))
            return
        credentials = self.access.credentials(user)
        mechanism = next((one for one in ScramMechanism if one in credentials), ScramMechanism.SHA_256)
        credential = self._credential(mechanism, user)

        def check() -> Identity:
            if not credential.matches(password):
                raise LoginFailed("unknown user or wrong password", user)
            return Identity(user)

        self._check(self._passwords, check, origin, "PLAIN", done)

    def verify_token(self, origin: Caller, token: str, done: Done) -> None:
        """Check an OAuth bearer token."""
        if self._tokens is None:
            self.conclude(origin, "OAUTHBEARER", LoginFailed("OAuth is not configured"), done)
            return
        verify, worker = self._tokens
        self._check(worker, lambda: verify(token), origin, "OAUTHBEARER", done)

    def start_scram(self, mechanism: ScramMechanism, message: bytes) -> ScramExchange:
        """Begin a SCRAM login, which needs no password hashing on the server. Raises LoginFailed."""
        return ScramExchange(mechanism, message, self._credential, self._random_bytes(18).hex())

    def conclude(self, origin: Caller, mechanism: str, outcome: Outcome, done: Done) -> None:
        """Audit a failure, and pass the outcome on after the delay that the address has earned.

        Successes wait too. Otherwise an attacker could take a missing quick answer for a failure and not wait at all.
        """
        if isinstance(outcome, Identity) and not is_valid_user_name(outcome.user):
            outcome = LoginFailed("the user name is not allowed", outcome.user)
        base_ms, now_ms = self.access.config.failed_login_delay_ms, self.scheduler.monotonic_ms()
        count, last_ms = self._failures.get(origin.host, (0, now_ms))
        if now_ms - last_ms > FORGET_FAILURES_MS:
            count = 0
        delay_ms = min(base_ms * max(0, count - FREE_FAILURES), MAX_PENALTY_MS)
        if isinstance(outcome, LoginFailed):
            claimed = origin._replace(principal=f"User:{outcome.user}" if outcome.user else "")
            self.access.audit.login_failed(claimed, mechanism, str(outcome))
            delay_ms += base_ms
        if isinstance(outcome, LoginFailed) and not isinstance(outcome, LoginUnavailable):
            self._failures.pop(origin.host, None)
            self._failures[origin.host] = count + 1, now_ms
            if len(self._failures) > MAX_TRACKED_ADDRESSES:
                del self._failures[next(iter(self._failures))]
        if delay_ms:
            self.scheduler.call_later(delay_ms, done, outcome)
        else:
            done(outcome)

    def _check(
        self, worker: Worker, check: Callable[[], Identity], origin: Caller, mechanism: str, done: Done
    ) -> None:
        def checked(outcome: Outcome) -> None:
            self._checking -= Counter([origin.host])
            self.conclude(origin, mechanism, outcome, done)

        if self._checking[origin.host] >= MAX_CHECKS_PER_ADDRESS:
            self.conclude(
                origin, mechanism, LoginUnavailable("too many logins from this address at once"), done
            )
        else:
            self._checking[origin.host] += 1
            worker.run(check, checked)

    def _credential(self, mechanism: ScramMechanism, user: str) -> Credential:
        fallback = decoy(mechanism, user, self._decoy_secret)
        return self.access.credentials(user).get(mechanism, fallback)
