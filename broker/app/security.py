"""Connects a node's security to the real world: threads, certificate files, the audit log's file and listeners."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler
from typing import Final, Protocol

from broker.config.broker_config import BrokerConfig, listeners_of
from broker.config.listeners import DEFAULT_LISTENER, Address, Listener, is_loopback, is_wildcard
from broker.config.sources import ConfigError
from broker.net.listener import ListenerSecurity
from broker.net.server import Server
from broker.security.access import AccessControl
from broker.security.authenticator import Authenticator, Done
from broker.security.caller import is_valid_user_name
from broker.security.credentials import parse_credentials
from broker.security.mechanisms import Identity, LoginFailed, LoginUnavailable
from broker.security.tls import PrincipalMapper, TlsContext
from storage.io.clock import Scheduler
from wire.addresses import join_address

log = logging.getLogger("sealog")

MAX_WAITING_CHECKS: Final = 256


class Advertiser(Protocol):
    """A node that tells clients where to connect."""

    advertised: Address
    other_listeners: dict[str, Address]


class CheckThread:
    """Runs password or token checks one at a time, so that a flood of logins takes at most one core."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._executor = ThreadPoolExecutor(1, name)
        self._waiting = 0

    def run(self, check: Callable[[], Identity], done: Done) -> None:
        if self._waiting >= MAX_WAITING_CHECKS:
            done(LoginUnavailable("too many logins are waiting to be checked"))
            return

        def finished(future: asyncio.Future[Identity]) -> None:
            self._waiting -= 1
            if future.cancelled():
                return
            error = future.exception()
            if error is not None and not isinstance(error, LoginFailed):
                log.error("a login could not be checked: %s", type(error).__name__)
                error = LoginFailed("internal error")
            done(error or future.result())

        self._waiting += 1
        self._loop.run_in_executor(self._executor, check).add_done_callback(finished)

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)


class _AuditFile(RotatingFileHandler):
    def _open(self) -> TextIOWrapper:
        return open(
            self.baseFilename, "a", encoding="utf-8", opener=lambda path, flags: os.open(path, flags, 0o600)
        )


class NodeSecurity:
    """Everything that the security settings need at run time.

    Attributes:
        authenticator: Checks passwords and tokens, for SASL and for any other protocol that the node serves.
        listeners: The default listener comes first.

    Raises:
        ConfigError: A file or a setting cannot be used.
    """

    def __init__(self, config: BrokerConfig, access: AccessControl, scheduler: Scheduler) -> None:
        self._config = config
        self._threads = [CheckThread("sealog-passwords"), CheckThread("sealog-tokens")]
        self._audit: logging.Handler | None = None
        security = config.security
        access.stopwatch_ms = lambda: time.perf_counter() * 1000
        try:
            _check_initial_users(config)
            tokens = None
            if security.oauth is not None:
                from broker.security.oauth import TokenVerifier  # Slow to import.

                tokens = TokenVerifier(security.oauth).verify, self._threads[1]
            self.authenticator = Authenticator(access, scheduler, self._threads[0], tokens, os.urandom)
            mapper = PrincipalMapper(security.principal_mapping_rules)
            self.listeners = [
                ListenerSecurity(
                    one,
                    TlsContext(one.tls, scheduler.monotonic_ms, client_auth=one.client_auth)
                    if one.tls
                    else None,
                    mapper,
                    self.authenticator,
                )
                for one in listeners_of(config)
            ]
            self._open_audit_log(access)
        except (ValueError, OSError) as error:
            raise ConfigError(f"security: {error}") from error

    async def listen(self, server: Server, node: Advertiser) -> str:
        """Open all listeners, tell the node their advertised addresses, and warn of unsafe ones.

        Returns:
            The bound addresses, for the start-up message.
        """
        opened = []
        for one in self.listeners:
            listener = one.listener
            bound = await server.listen(*listener.address, one)
            host = socket.gethostname() if is_wildcard(listener.address[0]) else listener.address[0]
            advertised = listener.advertised or (host, bound[1])
            if listener.name == DEFAULT_LISTENER:
                node.advertised = advertised
            else:
                node.other_listeners[listener.name] = advertised
            opened.append(
                join_address(*bound) + ("" if listener.protocol == "PLAINTEXT" else f" ({listener.protocol})")
            )
            if not is_loopback(bound[0]):
                self._warn_if_exposed(listener, join_address(*bound))
        if self._config.security.authorization and not self._config.security.super_users:
            log.warning("authorization is on without super_users: only existing ACLs grant access")
        return " and ".join(opened)

    def close(self) -> None:
        for thread in self._threads:
            thread.close()
        if self._audit is not None:
            self._audit.close()

    def _warn_if_exposed(self, listener: Listener, address: str) -> None:
        authorizes = self._config.security.authorization
        if not listener.authenticates:
            log.warning(
                "%s accepts clients from the network without authentication: anyone who reaches it %s. "
                "See `sealog init --secure`.",
                address,
                "acts as User:ANONYMOUS" if authorizes else "can read, write and delete everything",
            )
        elif listener.tls is None:
            log.warning("%s does not use TLS: records and credentials cross the network unencrypted", address)

    def _open_audit_log(self, access: AccessControl) -> None:
        security = self._config.security
        handler: logging.Handler
        if security.audit_log:
            handler = _AuditFile(security.audit_log, "a", security.audit_log_bytes, security.audit_log_files)
        elif security.authorization or any(one.listener.protocol != "PLAINTEXT" for one in self.listeners):
            handler = logging.StreamHandler(sys.stderr)
        else:
            return
        self._audit = handler
        access.audit.sink = lambda line: handler.emit(logging.makeLogRecord({"msg": line}))


def check_security_settings(config: BrokerConfig) -> None:
    """Load the certificates, rules and users that `NodeSecurity` would, without side effects. Raises ConfigError."""
    security = config.security
    try:
        _check_initial_users(config)
        PrincipalMapper(security.principal_mapping_rules)
        for one in listeners_of(config):
            if one.tls is not None:
                TlsContext(one.tls, lambda: 0, client_auth=one.client_auth)
        if security.oauth is not None:
            from broker.security.oauth import TokenVerifier  # Slow to import.

            TokenVerifier(security.oauth)
    except (ValueError, OSError) as error:
        raise ConfigError(f"security: {error}") from error


def _check_initial_users(config: BrokerConfig) -> None:
    for name, credentials in config.security.initial_users.items():
        try:
            if not is_valid_user_name(name):
                raise ValueError("the name is not allowed")
            parse_credentials(credentials)
        except ValueError as error:
            raise ValueError(f"initial user {name!r}: {error}") from error
