"""The broker's CPU time per transaction, compiled and interpreted, next to that of its system calls alone."""

from __future__ import annotations

import selectors
import socket
import struct
from collections.abc import Sequence
from pathlib import Path

from bench.raw import RawConnection
from bench.report import Result, Table
from bench.systems.floor import FloorProcess
from bench.systems.sealog import SealogProcess
from bench.systems.server_process import ServerProcess
from wire import codec
from wire.apis import ApiKey
from wire.records.batch import BATCH_HEADER_SIZE, TRANSACTIONAL_BIT, pack_header
from wire.records.encoding import Record, build_batch

SHORT = "CPU time per transaction, and the part of it that system calls and the event loop take."
TINY = {"cases": ((2, 4, 10),)}
QUICK = {"cases": ((64, 4, 10_000), (1, 4, 2_000), (1, 50, 1_000))}
FULL = {"cases": ((64, 4, 40_000), (1, 4, 10_000), (1, 50, 3_000))}

TOPIC, PARTITIONS = "floor", 64
_RECORDS = build_batch([Record(None, bytes(1024), timestamp=1)])[BATCH_HEADER_SIZE:]
_PLACEHOLDER = b"?" * BATCH_HEADER_SIZE
_IDENTITY = struct.Struct(">qh")
_ENDED = struct.Struct(">13xhqhx")
"""The error code, producer id and epoch in an EndTxn v5 response frame."""


class _Producer:
    """Runs transactions v2 back to back. It patches encoded requests, so that it needs little CPU time itself."""

    def __init__(self, address: str, name: str, identity: tuple[int, int], partitions: Sequence[int]) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=60)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._identity = identity
        self._is_committing = False
        self._received = b""
        data = [{"index": index, "records": _PLACEHOLDER + _RECORDS} for index in partitions]
        topics = [{"name": TOPIC, "partition_data": data}]
        produce = _encode(
            ApiKey.PRODUCE, 12, transactional_id=name, acks=-1, timeout=30_000, topic_data=topics
        )
        self._produce = produce.split(_PLACEHOLDER)
        end = _encode(ApiKey.END_TXN, 5, transactional_id=name, committed=True)
        self._end = end[: -_IDENTITY.size - 2], end[-2:]

    def begin(self) -> None:
        producer_id, epoch = self._identity
        header = pack_header(
            _RECORDS,
            record_count=1,
            attributes=TRANSACTIONAL_BIT,
            last_offset_delta=0,
            base_timestamp=1,
            max_timestamp=1,
            producer_id=producer_id,
            producer_epoch=epoch,
            base_sequence=0,
        )
        self.socket.sendall(header.join(self._produce))

    def receive(self) -> bool:
        """Read from the socket, and return whether the transaction has committed."""
        data = self.socket.recv(1 << 16)
        if not data:
            raise ConnectionError("the server closed the connection")
        self._received += data
        if len(self._received) < 4 + int.from_bytes(self._received[:4], "big"):
            return False
        response, self._received = self._received, b""
        self._is_committing = not self._is_committing
        if self._is_committing:
            self.socket.sendall(_IDENTITY.pack(*self._identity).join(self._end))
            return False
        # If the broker had rejected the batches, there would be no transaction to commit.
        error, producer_id, epoch = _ENDED.unpack(response)
        if error:
            raise RuntimeError(f"EndTxn returned error {error}")
        self._identity = producer_id, epoch
        return True


def _encode(api: ApiKey, version: int, **fields: object) -> bytes:
    return codec.encode_request(api, version, 1, "bench", codec.build_request(api, version, None, **fields))


def _transact(producers: Sequence[_Producer], transactions: int) -> None:
    with selectors.DefaultSelector() as selector:
        for producer in producers:
            selector.register(producer.socket, selectors.EVENT_READ, producer)
            producer.begin()
        unstarted, running = transactions - len(producers), len(producers)
        while running:
            ready = selector.select(60)
            if not ready:
                raise TimeoutError("no response within 60 s")
            for key, _ in ready:
                if not key.data.receive():
                    continue
                if unstarted > 0:
                    unstarted -= 1
                    key.data.begin()
                else:
                    running -= 1


def _prepare_broker(address: str, names: Sequence[str]) -> list[tuple[int, int]]:
    """Create the topic, and return the producer id and epoch of each transactional id."""
    connection = RawConnection(address)
    try:
        topic = {"name": TOPIC, "num_partitions": PARTITIONS, "replication_factor": 1}
        connection.call(ApiKey.CREATE_TOPICS, "create_topics", 7, topics=[topic], timeout=30_000)
        responses = [
            connection.call(
                ApiKey.INIT_PRODUCER_ID,
                "init_producer_id",
                4,
                transactional_id=name,
                transaction_timeout=60_000,
            )
            for name in names
        ]
    finally:
        connection.close()
    return [(response.producer_id, response.producer_epoch) for response in responses]


def cpu_us_per_transaction(server: ServerProcess, producers: int, width: int, transactions: int) -> float:
    """Measure a running server with `producers` that each write to `width` partitions per transaction."""
    names = [f"floor-{number}" for number in range(producers)]
    is_floor = isinstance(server, FloorProcess)
    identities = [(0, 0)] * producers if is_floor else _prepare_broker(server.address, names)
    clients = [
        _Producer(server.address, name, identity, [(number * width + at) % PARTITIONS for at in range(width)])
        for number, (name, identity) in enumerate(zip(names, identities, strict=True))
    ]
    try:
        _transact(clients, transactions // 10)
        before_s = server.cpu_s()
        _transact(clients, transactions)
        return (server.cpu_s() - before_s) / transactions * 1e6
    finally:
        for client in clients:
            client.socket.close()


def run(folder: Path, *, cases: tuple[tuple[int, int, int], ...]) -> Result:
    """Measure each case, given as (producers, partitions per transaction, transactions), on new servers."""
    result = Result(
        "floor",
        "CPU time per transaction, and its floor",
        "Producers run transactions back to back, with one 1 KB record per partition. Figures are the server's user "
        "and system time per transaction, in microseconds. The floor is a server on the same event loop that only "
        "reads the requests, writes and flushes two files, and sends fixed responses.",
    )
    table = Table("", ["producers", "partitions", "sealog", "sealog, interpreted", "floor"])
    for number, case in enumerate(cases):
        row = []
        for server in (
            SealogProcess(folder / f"{number}-compiled"),
            SealogProcess(folder / f"{number}-interpreted", env={"SEALOG_INTERPRETED": "1"}),
            FloorProcess(folder / f"{number}-floor"),
        ):
            with server:
                row.append(cpu_us_per_transaction(server, *case))
        table.rows.append([*case[:2], *row])
    result.tables.append(table)
    return result
