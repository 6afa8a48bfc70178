"""`sealog serve`: runs a node on the real disk, event loop and sockets until it gets a signal."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import socket
import uuid
from pathlib import Path

import uvloop

from broker.app.allocator import keep_freed_memory, tune_garbage_collector
from broker.app.compaction_process import CompactionProcess
from broker.app.event_loop import LoopScheduler
from broker.app.node import Node
from broker.app.observability import Observability
from broker.app.remote_workers import RemoteWorkers
from broker.app.security import NodeSecurity
from broker.config.broker_config import BrokerConfig
from broker.http.listener import bind
from broker.net.server import Server, raise_open_file_limit
from storage.io.real_disk import RealDisk, boot_id
from wire import native

log = logging.getLogger("sealog")


def serve(config: BrokerConfig) -> None:
    """Run until SIGTERM or SIGINT; then stop cleanly."""
    raise_open_file_limit()
    keep_freed_memory()
    tune_garbage_collector()
    if warning := native.slowness_warning():
        log.warning(warning)
    admin_socket = bind(config.admin_listen)
    if config.peers:
        # Imported here, so that a single broker starts faster.
        from broker.app.serve_cluster import serve_cluster

        uvloop.run(serve_cluster(config, admin_socket))
    else:
        uvloop.run(_serve(config, admin_socket))


async def _serve(config: BrokerConfig, admin_socket: socket.socket | None) -> None:
    loop = asyncio.get_running_loop()
    data = Path(config.data).resolve()
    data.mkdir(parents=True, exist_ok=True)
    disk = RealDisk(
        str(data),
        loop.call_soon_threadsafe,
        flush_threads=config.flush_threads,
        readers=loop if config.kernel_flush else None,
    )
    lock = disk.lock("lock")
    compaction = CompactionProcess(str(data))
    remote_workers = RemoteWorkers(config, disk)
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    try:
        node = Node(
            disk,
            LoopScheduler(loop),
            config,
            boot_id=boot_id(),
            new_uuid=uuid.uuid4,
            advertised=("", 0),
            compaction_worker=compaction,
            remote_workers=remote_workers,
        )
        security = NodeSecurity(config, node.access, node.scheduler)
        ready: asyncio.Future[None] = loop.create_future()
        # Recovery creates many objects and frees few, so garbage collection would only rescan them.
        gc.disable()
        report = node.start(lambda error: ready.set_exception(error) if error else ready.set_result(None))
        await ready
        server = Server(node)
        listening = await security.listen(server, node)
        found = report.transactions
        log.info("sealog listens on %s, data in %s", listening, data)
        log.info(
            "start %d: %d topics, recovered transactions: %d committed, %d aborted, %d still open",
            *(report.term, len(node.topics), found.committed, found.aborted + found.unknown, found.resumed),
        )
        observability = Observability(node.monitor, server, disk, admin_socket, security)
        # The objects that survive startup are long-lived, so exclude them from later collections.
        gc.collect()
        gc.freeze()
        gc.enable()
        await stop.wait()
        log.info("stopping")
        observability.stopping()
        await observability.close()
        await server.close()
        security.close()
        await compaction.close()
        await remote_workers.close()
        stopped: asyncio.Future[None] = loop.create_future()
        node.stop(lambda _: stopped.set_result(None))  # A store failure has already been logged.
        await stopped
    finally:
        disk.close()
        lock.release()
        log.info("process %d has stopped", os.getpid())
