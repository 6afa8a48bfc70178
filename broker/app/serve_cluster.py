"""`sealog serve --peers`: a node of a cluster on a real disk, a real loop and real sockets, until a signal."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
import secrets
import signal
import socket
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path

from broker.app.cluster_node import ClusterNode
from broker.app.compaction_process import CompactionProcess
from broker.app.event_loop import LoopScheduler
from broker.app.observability import Observability
from broker.app.security import NodeSecurity
from broker.config.broker_config import BrokerConfig, ConfigError, parse_peers
from broker.config.listeners import is_loopback
from broker.metadata.node_marker import claim
from broker.net.forwarding_client import LeaderRelay
from broker.net.server import Server
from broker.security.tls import TlsContext
from raftish.core.config import Config
from raftish.core.messages import Message
from raftish.net.datagram import Beat
from raftish.net.transport import Address, PeerTls, Transport
from storage.io.real_disk import RealDisk, boot_id

log = logging.getLogger("sealog")

SECRET_VARIABLE = "SEALOG_CLUSTER_SECRET"
MIN_SECRET_BYTES = 16


def cluster_secret(config: BrokerConfig) -> bytes:
    """Raises ConfigError."""
    if config.cluster_secret_file:
        try:
            secret = Path(config.cluster_secret_file).read_bytes().strip()
        except OSError as error:
            raise ConfigError(f"the cluster's secret: {error}") from error
    else:
        secret = os.environ.get(SECRET_VARIABLE, "").encode()
    if len(secret) < MIN_SECRET_BYTES:
        raise ConfigError(
            f"a cluster needs a secret of {MIN_SECRET_BYTES} bytes at least, the same on all nodes: "
            f"cluster_secret_file, or ${SECRET_VARIABLE}"
        )
    return secret


def _peer_tls(config: BrokerConfig, scheduler: LoopScheduler) -> PeerTls | None:
    """Raises ConfigError."""
    files = config.security.peer_tls
    if files is None:
        if not all(is_loopback(host) for host, _ in parse_peers(config.peers).values()):
            log.warning("traffic between nodes is not encrypted and can be altered; set [security.peer_tls]")
        return None
    if not files.ca_file:
        raise ConfigError("security.peer_tls needs ca_file")
    try:
        server = TlsContext(files, scheduler.monotonic_ms, client_auth="required").for_server()
        return PeerTls(server, TlsContext(files, scheduler.monotonic_ms, client_auth=None).current)
    except ValueError as error:
        raise ConfigError(f"security.peer_tls: {error}") from error


class _Receiver:
    """Member and transport need each other."""

    member: ClusterNode

    def received(self, number: int, message: Message) -> None:
        self.member.received(number, message)

    def received_beats(self, peer: int, beats: Sequence[Beat]) -> None:
        self.member.received_beats(peer, beats)


class _Edges:
    """What a member is given of the world, and what it serves by."""

    def __init__(self, config: BrokerConfig, disk: RealDisk, secret: bytes) -> None:
        self.config = config
        self.disk = disk
        self.stop = asyncio.Event()
        self.failure: list[Exception] = []
        self.loop = asyncio.get_running_loop()
        self.scheduler = LoopScheduler(self.loop)
        self.receiver = _Receiver()
        self.transport = Transport(
            config.node_id,
            secret,
            self.receiver,
            secrets.token_bytes,
            random.random,
            tls=_peer_tls(config, self.scheduler),
            report=lambda line: log.debug("%s", line),
        )
        self.raft_config = Config(
            election_timeout_ms=config.election_timeout_ms,
            heartbeat_ms=config.election_timeout_ms / 8,
            retry_ms=config.election_timeout_ms / 2,
        )
        self.compaction = CompactionProcess(str(Path(config.data).resolve()))
        self.relay = LeaderRelay(lambda: self.receiver.member.remote_controller(), self.transport.open_tunnel)
        self.server: Server

    def fatal(self, error: Exception) -> None:
        self.failure.append(error)
        log.error("node %d cannot go on: %s", self.config.node_id, error)
        self.stop.set()


def _member(edges: _Edges, peers: Mapping[int, Address]) -> ClusterNode:
    config = edges.config
    claim(edges.disk, config.node_id)
    member = ClusterNode(
        config.node_id,
        peers,
        edges.disk,
        edges.scheduler,
        config,
        edges.transport,
        random.random,
        uuid.uuid4,
        edges.relay,
        edges.compaction,
        on_ready=lambda: log.info("node %d has joined the cluster", config.node_id),
        on_controller=lambda term: log.info("node %d leads, in epoch %d", config.node_id, term),
        fatal=edges.fatal,
        boot_id=boot_id(),
        raft_config=edges.raft_config,
    )
    edges.server = Server(member.node)
    return member


async def serve_cluster(config: BrokerConfig, admin_socket: socket.socket | None) -> None:
    """Raises ConfigError, LockHeld, OSError, and what `ClusterNode` does."""
    peers = parse_peers(config.peers)
    if config.node_id not in peers:
        raise ConfigError(f"node {config.node_id} is not among the peers {sorted(peers)}")
    secret = cluster_secret(config)
    data = Path(config.data).resolve()
    data.mkdir(parents=True, exist_ok=True)
    loop = asyncio.get_running_loop()
    disk = RealDisk(
        str(data),
        loop.call_soon_threadsafe,
        flush_threads=config.flush_threads,
        readers=loop if config.kernel_flush else None,
    )
    lock = disk.lock("lock")
    try:
        edges = _Edges(config, disk, secret)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, edges.stop.set)
        member = edges.receiver.member = _member(edges, peers)
        security = NodeSecurity(config, member.access, edges.scheduler)
        edges.transport.accept_tunnel = edges.server.accept_tunnel
        await edges.transport.start(peers[config.node_id], peers)
        listening = await security.listen(edges.server, member)
        member.start()
        log.info("sealog listens on %s, data in %s", listening, data)
        log.info("node %d starts with the peers %s", config.node_id, sorted(peers))
        observability = Observability(
            member.monitor, edges.server, disk, admin_socket, security, edges.transport.open_tunnel
        )
        gc.collect()
        gc.freeze()
        gc.enable()
        await edges.stop.wait()
        log.info("stopping")
        observability.stopping()
        if not edges.failure:
            # While clients are served, so that they hear who leads now and no request of theirs is cut off.
            handed_over = loop.create_future()
            member.transfer_all_leaderships(lambda: handed_over.set_result(None))
            await handed_over
        # Nobody is served any more: what is answered from here on would be half a broker's.
        await observability.close()
        await edges.server.close()
        security.close()
        await edges.compaction.close()
        if not edges.failure:
            stopped = loop.create_future()
            member.stop(lambda: stopped.set_result(None))
            await stopped
        edges.relay.close()
        await edges.transport.close()
        if edges.failure:
            raise edges.failure[0]
    finally:
        disk.close()
        lock.release()
        log.info("process %d has stopped", os.getpid())
