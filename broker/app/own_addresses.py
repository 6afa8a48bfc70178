"""Waits until the host names on which a node listens refer to this machine.

In Kubernetes, a pod's name appears in DNS some time after the pod starts, and may first have an old address.
"""

from __future__ import annotations

import ipaddress
import logging
import signal
import socket
import sys
import time
from typing import Final

from broker.config.broker_config import BrokerConfig, listeners_of, peer_listen_address
from broker.config.sources import ConfigError
from wire.addresses import split_address

log = logging.getLogger("sealog")

RETRY_S: Final = 0.5
ATTEMPTS_PER_WARNING: Final = 20


def wait_for_own_addresses(config: BrokerConfig) -> None:
    """Block until every listener's host can be bound. SIGTERM ends the process meanwhile.

    Raises:
        ConfigError: The host is a foreign IP address, or belongs to a single broker. Both are most likely typos.
    """
    hosts = {one.address[0]: "a client listener" for one in listeners_of(config)}
    if config.admin_listen not in (None, "off"):
        hosts[split_address(config.admin_listen)[0]] = "admin_listen"
    if config.peers:
        hosts[peer_listen_address(config)[0]] = "the peer listener (see --peer-listen)"
    # A container's first process ignores a signal for which it has no handler.
    previous = signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        for host, purpose in hosts.items():
            attempts = 0
            while (error := _bind_error(host)) is not None:
                problem = f"cannot use {host} for {purpose}: {error.strerror}"
                if not config.peers or _is_ip_address(host):
                    raise ConfigError(problem)
                if attempts % ATTEMPTS_PER_WARNING == 0:
                    log.warning("%s. Waiting until the name resolves to this machine", problem)
                attempts += 1
                time.sleep(RETRY_S)
    finally:
        signal.signal(signal.SIGTERM, previous)


def _bind_error(host: str) -> OSError | None:
    """Return None if one of the host's addresses can be bound."""
    try:
        candidates = socket.getaddrinfo(host or None, 0, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    failure = None
    for family, *_, address in candidates:
        try:
            with socket.socket(family) as probe:
                probe.bind(address)
            return None
        except OSError as error:
            failure = error
    return failure


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
