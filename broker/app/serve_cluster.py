"""`sealog serve --peers`: runs a cluster node on the real disk, event loop and sockets until it gets a signal."""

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
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from broker.app.cluster_node import ClusterNode
from broker.app.compaction_process import CompactionProcess
from broker.app.event_loop import LoopScheduler
from broker.app.heap_freezer import CHECK_INTERVAL_MS, HeapFreezer
from broker.app.observability import Observability
from broker.app.remote_workers import RemoteWorkers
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
from storage.io.clock import Periodic
from storage.io.real_disk import RealDisk, boot_id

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
        if not all(is_loopback(host) for host, _ in parse_peers(config.peers).values()):
            log.warning("traffic between nodes is not encrypted and can be altered; set [security.peer_tls]")
        return None
    if not files.ca_file:
        raise ConfigError("security.peer_tls needs ca_file")
    try:
        server = TlsContext(files, monotonic_ms, client_auth="required").current
        return PeerTls(server, TlsContext(files, monotonic_ms, client_auth=None).current)
    except ValueError as error:
        raise ConfigError(f"security.peer_tls: {error}") from error


class _Receiver:
    """Breaks the construction cycle between the node and its transport."""

    member: ClusterNode

    def received(self, number: int, message: Message) -> None:
        self.member.received(number, message)

    def received_beats(self, peer: int, incarnation: int, beats: Sequence[Beat]) -> None:
        self.member.received_beats(peer, incarnation, beats)


class _Runtime:
    """The real disk, scheduler, network and server that a cluster node runs on."""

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
            tls=_peer_tls(config, self.scheduler.monotonic_ms),
            report=lambda line: log.debug("%s", line),
            warn=lambda line: log.warning("%s", line),
        )
        self.raft_config = Config(
            election_timeout_ms=config.election_timeout_ms,
            heartbeat_ms=config.election_timeout_ms / 8,
            retry_ms=config.election_timeout_ms / 2,
        )
        self.compaction = CompactionProcess(str(Path(config.data).resolve()))
        # A directory of its own would be of no use to the other nodes, so a cluster node has no default store.
        self.remote_workers = RemoteWorkers(config, disk) if config.remote_storage.url else None
        self.relay = LeaderRelay(lambda: self.receiver.member.remote_controller(), self.transport.open_tunnel)
        self.server: Server

    def fatal(self, error: Exception) -> None:
        self.failure.append(error)
        log.error("node %d cannot continue: %s", self.config.node_id, error)
        self.stop.set()


def _member(runtime: _Runtime, peers: Mapping[int, Address]) -> ClusterNode:
    config = runtime.config
    claim(runtime.disk, config.node_id)
    member = ClusterNode(
        config.node_id,
        peers,
        runtime.disk,
        runtime.scheduler,
        config,
        runtime.transport,
        random.random,
        uuid.uuid4,
        runtime.relay,
        runtime.compaction,
        on_ready=lambda: log.info("node %d has joined the cluster", config.node_id),
        on_controller=lambda term: log.info("node %d leads, in epoch %d", config.node_id, term),
        fatal=runtime.fatal,
        boot_id=boot_id(),
        raft_config=runtime.raft_config,
        remote_workers=runtime.remote_workers,
    )
    runtime.server = Server(member.node)
    return member


async def serve_cluster(config: BrokerConfig, admin_socket: socket.socket | None) -> None:
    """Run until SIGTERM or SIGINT. Raises ConfigError, LockHeld, OSError and the errors of `ClusterNode`."""
    peers = parse_peers(config.peers)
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
        runtime = _Runtime(config, disk, secret)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, runtime.stop.set)
        member = runtime.receiver.member = _member(runtime, peers)
        security = NodeSecurity(config, member.access, runtime.scheduler)
        runtime.transport.accept_tunnel = runtime.server.accept_tunnel
        await runtime.transport.start(peers[config.node_id], peers)
        listening = await security.listen(runtime.server, member)
        member.start()
        log.info("sealog listens on %s, data in %s", listening, data)
        log.info("node %d starts with the peers %s", config.node_id, sorted(peers))
        observability = Observability(
            member.monitor, runtime.server, disk, admin_socket, security, runtime.transport.open_tunnel
        )
        gc.collect()
        gc.freeze()
        gc.enable()
        freezes = Periodic(runtime.scheduler, CHECK_INTERVAL_MS, HeapFreezer(member.host).check)
        await runtime.stop.wait()
        freezes.close()
        log.info("stopping")
        observability.stopping()
        if not runtime.failure:
            # Transfer while still serving, so that clients learn the new leaders without losing a request.
            transferred = loop.create_future()
            member.transfer_all_leaderships(lambda: transferred.set_result(None))
            await transferred
        # Close the listeners first, so that a half-stopped node answers no request.
        await observability.close()
        await runtime.server.close()
        security.close()
        await runtime.compaction.close()
        if runtime.remote_workers is not None:
            await runtime.remote_workers.close()
        if not runtime.failure:
            stopped = loop.create_future()
            member.stop(lambda: stopped.set_result(None))
            await stopped
        runtime.relay.close()
        await runtime.transport.close()
        if runtime.failure:
            raise runtime.failure[0]
    finally:
        disk.close()
        lock.release()
        log.info("process %d has stopped", os.getpid())
