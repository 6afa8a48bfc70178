"""`sealog serve`: runs a node on the real disk, event loop and sockets until it gets a signal."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import random
import signal
import socket
import uuid
from collections.abc import Callable
from pathlib import Path

import uvloop

from broker.app.allocator import keep_freed_memory, tune_garbage_collector
from broker.app.cluster_node import ClusterNode
from broker.app.compaction_process import CompactionProcess
from broker.app.environment import Environment
from broker.app.event_loop import LoopScheduler
from broker.app.heap_freezer import CHECK_INTERVAL_MS, HeapFreezer
from broker.app.no_peers import NoPeers
from broker.app.open_files import SEALED_SHARE, fit_limits, raise_open_file_limit
from broker.app.own_addresses import wait_for_own_addresses
from broker.app.remote_workers import DEFAULT_DIRECTORY, RemoteWorkers
from broker.app.security import NodeSecurity
from broker.app.single_broker import when_serving
from broker.config.broker_config import BrokerConfig, parse_peers
from broker.config.sources import ConfigError
from broker.http.context import HttpContext
from broker.http.listener import AdminListener, bind
from broker.metadata.data_directory import claim
from broker.net.server import Server
from broker.net.workers import Workers
from raftish.core.config import Config
from storage.io.clock import Periodic
from storage.io.real_disk import RealDisk
from storage.io.real_file import RWF_NOWAIT
from wire import native

log = logging.getLogger("sealog")


def serve(config: BrokerConfig) -> None:
    """Run until SIGTERM or SIGINT; then stop cleanly.

    Raises:
        ConfigError, LockHeld, OSError: The node cannot start.
        Exception: The error that `ClusterNode` raised, or that made it stop.
    """
    config = fit_limits(config, raise_open_file_limit())
    keep_freed_memory()
    tune_garbage_collector()
    if warning := native.slowness_warning():
        log.warning(warning)
    if RWF_NOWAIT is None:
        log.warning(
            "this Python has no os.RWF_NOWAIT, so a read that misses the page cache delays all clients"
        )
    wait_for_own_addresses(config)
    uvloop.run(_serve(config, bind(config.admin_listen)))


async def _serve(config: BrokerConfig, admin_socket: socket.socket | None) -> None:
    process = _Process(config)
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
        disk.reserve_descriptor()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, process.stop.set)
        await process.run(disk, data, admin_socket)
    finally:
        disk.close()
        lock.release()
        log.info("process %d has stopped", os.getpid())


class _Process:
    """Connects a node to its sockets and worker processes. The constructor raises ConfigError."""

    def __init__(self, config: BrokerConfig) -> None:
        self.stop = asyncio.Event()
        self._config = config
        self._failure: Exception | None = None
        self._step_is_over = asyncio.Event()
        self._scheduler = LoopScheduler(asyncio.get_running_loop())
        self._network = None
        if config.peers:
            # Imported here, so that a node without peers starts faster and takes less memory.
            from broker.app.peer_network import PeerNetwork

            self._network = PeerNetwork(config, self._scheduler.monotonic_ms)

    async def run(self, disk: RealDisk, data: Path, admin_socket: socket.socket | None) -> None:
        config, network = self._config, self._network
        compaction = CompactionProcess(str(data))
        # The default object store is a local directory, which would be of no use to other nodes.
        has_store = bool(config.remote_storage.url) or not network
        if not has_store and any(path.is_file() for path in (data / DEFAULT_DIRECTORY).rglob("*")):
            raise ConfigError(
                f"{data / DEFAULT_DIRECTORY} has tiered data; copy it to an object store that all nodes can reach, "
                "and set remote_storage.url"
            )
        remote_workers = RemoteWorkers(config, disk) if has_store else None
        workers = Workers()
        node = self._load(disk, compaction, remote_workers, workers)
        cache = node.replica_manager.cache
        # Sealed segments must not take the descriptors that new files and imports need.
        cache.max_files = min(cache.max_files, max(4, raise_open_file_limit() // SEALED_SHARE))
        server = Server(node.node, workers)
        security = NodeSecurity(config, node.access, self._scheduler)
        listening = await self._start(node, server, security)
        log.info("sealog listens on %s, data in %s", listening, data)
        node.monitor.start(disk.space, lambda: server.connection_count)
        admin = None
        if admin_socket is not None:
            open_tunnel = network.transport.open_tunnel if network else None
            context = HttpContext(node.monitor, server, disk.flush_latency, security.listeners, open_tunnel)
            admin = AdminListener(admin_socket, context)
            log.info("console, metrics and health checks at %s", admin.url)
        # The objects that survive startup are long-lived, so exclude them from later collections.
        gc.collect()
        gc.freeze()
        gc.enable()
        freezes = Periodic(self._scheduler, CHECK_INTERVAL_MS, HeapFreezer(node.host).check)

        await self.stop.wait()
        freezes.close()
        log.info("stopping")
        # Readiness fails from now on, so that load balancers stop sending clients.
        node.monitor.stop()
        # Transfer while still serving, so that clients learn the new leaders without losing a request.
        await self._unless_failed(node.transfer_all_leaderships)
        # Close the listeners first, so that a half-stopped node answers no request.
        if admin is not None:
            await admin.close()
        await server.close()
        security.close()
        await compaction.close()
        if remote_workers is not None:
            await remote_workers.close()
        await self._unless_failed(node.stop)
        if network:
            await network.close()
        if self._failure is not None:
            raise self._failure

    def _load(
        self,
        disk: RealDisk,
        compaction: CompactionProcess,
        remote_workers: RemoteWorkers | None,
        workers: Workers,
    ) -> ClusterNode:
        config, network = self._config, self._network
        claim(disk, config.node_id)
        env = Environment(
            config.node_id,
            parse_peers(config.peers),
            disk,
            self._scheduler,
            config,
            network.transport if network else NoPeers(),
            random.random,
            uuid.uuid4,
            network.relay if network else NoPeers(),
            compaction,
            fatal=self._fatal,
            raft_config=Config(
                election_timeout_ms=config.election_timeout_ms,
                heartbeat_ms=config.election_timeout_ms / 8,
                retry_ms=config.election_timeout_ms / 2,
            ),
            remote_workers=remote_workers,
            offload=workers.offload,
        )
        return ClusterNode(env)

    async def _start(self, node: ClusterNode, server: Server, security: NodeSecurity) -> str:
        """Start the node and open its client listeners. Returns their addresses."""
        if self._network:
            # The node cannot get ready without its peers, and they need its client address.
            await self._network.start(node, server)
            listening = await security.listen(server, node)
            node.start()
            peers = sorted(parse_peers(self._config.peers))
            log.info("node %d starts with the peers %s", node.node_id, peers)
            return listening
        node.start()
        await self._unless_failed(lambda done: when_serving(node, done))
        if self._failure is not None:
            raise self._failure
        listening = await security.listen(server, node)
        node.announce()
        return listening

    async def _unless_failed(self, step: Callable[[Callable[[], None]], None]) -> None:
        """Run `step(done)` and wait for `done`, but only as long as the node has not failed."""
        if self._failure is None:
            self._step_is_over = asyncio.Event()
            step(self._step_is_over.set)
            await self._step_is_over.wait()

    def _fatal(self, error: Exception) -> None:
        self._failure = self._failure or error
        log.error("node %d cannot continue: %s", self._config.node_id, error)
        self._step_is_over.set()
        self.stop.set()
