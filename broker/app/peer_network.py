"""The connections of a node that runs with `--peers`: the cluster secret, peer TLS, the transport and forwarding."""

from __future__ import annotations

import logging
import os
import random
import secrets
from collections.abc import Callable, Sequence
from pathlib import Path

from broker.app.cluster_node import ClusterNode
from broker.config.broker_config import BrokerConfig, parse_peers, peer_listen_address
from broker.config.listeners import is_loopback
from broker.config.sources import ConfigError
from broker.net.forwarding_client import LeaderRelay
from broker.net.server import Server
from broker.security.tls import TlsContext
from raftish.core.messages import Message
from raftish.net.datagram import Beat
from raftish.net.transport import PeerTls, Transport

log = logging.getLogger("sealog")

SECRET_VARIABLE = "SEALOG_CLUSTER_SECRET"
MIN_SECRET_BYTES = 16


def cluster_secret(config: BrokerConfig) -> bytes:
    """Read the cluster secret from its file or the environment. Raises ConfigError."""
    if config.cluster_secret_file:
        try:
            secret = Path(config.cluster_secret_file).read_bytes().strip()
        except OSError as error:
            raise ConfigError(f"cannot read cluster_secret_file: {error}") from error
    else:
        secret = os.environ.get(SECRET_VARIABLE, "").encode()
    if len(secret) < MIN_SECRET_BYTES:
        raise ConfigError(
            f"a cluster needs a secret of {MIN_SECRET_BYTES} bytes at least, the same on all nodes: "
            f"cluster_secret_file, or ${SECRET_VARIABLE}"
        )
    return secret


def check_cluster_settings(config: BrokerConfig) -> None:
    """Read the cluster secret and the peer certificates, without starting anything. Raises ConfigError."""
    cluster_secret(config)
    _peer_tls(config, lambda: 0)


def _peer_tls(config: BrokerConfig, monotonic_ms: Callable[[], int]) -> PeerTls | None:
    """Raises ConfigError."""
    files = config.security.peer_tls
    if files is None:
        if not all(
            is_loopback(host)
            for host, _ in (peer_listen_address(config), *parse_peers(config.peers).values())
        ):
            log.warning("traffic between nodes is not encrypted and can be altered; set [security.peer_tls]")
        return None
    if not files.ca_file:
        raise ConfigError("security.peer_tls needs ca_file")
    try:
        server = TlsContext(files, monotonic_ms, client_auth="required").current
        return PeerTls(server, TlsContext(files, monotonic_ms, client_auth=None).current)
    except ValueError as error:
        raise ConfigError(f"security.peer_tls: {error}") from error


class PeerNetwork:
    """Exists before the node, which sends through it, and delivers to the node from `start` on.

    The constructor raises ConfigError.
    """

    _node: ClusterNode

    def __init__(self, config: BrokerConfig, monotonic_ms: Callable[[], int]) -> None:
        self._peers = parse_peers(config.peers)
        self._listen = peer_listen_address(config)
        self.transport = Transport(
            config.node_id,
            cluster_secret(config),
            self,
            secrets.token_bytes,
            random.random,
            tls=_peer_tls(config, monotonic_ms),
            report=lambda line: log.debug("%s", line),
            warn=lambda line: log.warning("%s", line),
        )
        self.relay = LeaderRelay(lambda: self._node.route_to_controller(), self.transport.open_tunnel)

    async def start(self, node: ClusterNode, server: Server) -> None:
        """Open the peer listener. `server` gets the requests that other nodes forward. Raises OSError."""
        self._node = node
        self.transport.accept_tunnel = server.accept_tunnel
        await self.transport.start(self._listen, self._peers)

    async def close(self) -> None:
        self.relay.close()
        await self.transport.close()

    def received(self, number: int, message: Message) -> None:
        self._node.received(number, message)

    def received_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        self._node.received_beats(peer, incarnation, beats)
