"""A light client that runs the transactions of many producers in one thread, from prebuilt frames.

It sends what the Java client sends under transactions v2: one Produce request to each leader, and then EndTxn. It needs
no warm-up and about a tenth of a JVM's CPU time.
"""

from __future__ import annotations

import selectors
import socket
import struct
import time
from collections.abc import Mapping, Sequence
from contextlib import closing

from crc32c import crc32c

from bench.raw import TRANSACTIONAL, RawConnection
from wire import codec
from wire.apis import ApiKey
from wire.records.batch import CRC_START
from wire.records.encoding import Record, build_batch

TIMEOUT_S = 60
_IDENTITY = struct.Struct(">qh")
"""Producer id and epoch."""
_IDENTITY_IN_BATCH = 43
_END_TXN_RESPONSE = struct.Struct(">13xh10sx")
_PARTITION_RESULT_BYTES = 33


class Producer:
    """A transactional producer that writes a 1 KB record to each of its partitions per transaction.

    Args:
        coordinator: The address of the coordinator of the transactional id `name`.
        partitions: The partitions of `topic`, by their leader's address.
    """

    def __init__(
        self, name: str, coordinator: str, topic: str, partitions: Mapping[str, Sequence[int]]
    ) -> None:
        self._identity = _init_producer_id(coordinator, name)
        self._batch = build_batch(
            [Record(None, bytes(1024), timestamp=int(time.time() * 1000))],
            attributes=TRANSACTIONAL,
            producer_id=0,
            producer_epoch=0,
            base_sequence=0,
        )
        self.sockets = {address: _connect(address) for address in {coordinator, *partitions}}
        self._coordinator = self.sockets[coordinator]
        self._produce: dict[socket.socket, list[bytes]] = {}
        """By leader: the parts of its Produce request that lie between the batches."""
        for address, indexes in partitions.items():
            data = [{"index": index, "records": self._batch} for index in indexes]
            fields = {"acks": -1, "timeout": 30_000, "topic_data": [{"name": topic, "partition_data": data}]}
            frame = _frame(ApiKey.PRODUCE, 12, transactional_id=name, **fields)
            self._produce[self.sockets[address]] = frame.split(self._batch)
        self._end_txn = _frame(
            ApiKey.END_TXN, 5, transactional_id=name, producer_id=0, producer_epoch=0, committed=True
        )
        self._awaited = 0

    def begin(self) -> None:
        """Send the Produce requests of the next transaction."""
        batch = bytearray(self._batch)
        batch[_IDENTITY_IN_BATCH : _IDENTITY_IN_BATCH + _IDENTITY.size] = self._identity
        batch[CRC_START - 4 : CRC_START] = crc32c(batch[CRC_START:]).to_bytes(4)
        self._awaited = len(self._produce)
        for leader, parts in self._produce.items():
            leader.sendall(batch.join(parts))

    def receive(self, source: socket.socket) -> bool:
        """Read one response, and return whether it ends the transaction. Raises RuntimeError for an error code."""
        frame = source.recv(1 << 14)
        if int.from_bytes(frame[:4]) != len(frame) - 4:
            raise RuntimeError("the broker closed the connection, or sent a response in pieces")
        if not self._awaited:
            code, self._identity = _END_TXN_RESPONSE.unpack(frame)
            if code:
                raise RuntimeError(f"EndTxn failed with error code {code}")
            return True
        for number in range(1, len(self._produce[source])):
            error_at = -2 - number * _PARTITION_RESULT_BYTES
            if frame[error_at : error_at + 2] != b"\0\0" or frame[-9:-6] != b"\1\0\0":
                raise RuntimeError(f"Produce failed: {codec.decode_response(ApiKey.PRODUCE, 12, frame[4:])}")
        self._awaited -= 1
        if not self._awaited:
            self._coordinator.sendall(self._end_txn[:-12] + self._identity + self._end_txn[-2:])
        return False

    def close(self) -> None:
        for connection in self.sockets.values():
            connection.close()


def transact(producers: Sequence[Producer], count: int) -> None:
    """Commit `count` transactions, with all producers running back to back. Raises RuntimeError or TimeoutError."""
    with selectors.DefaultSelector() as selector:
        for producer in producers[:count]:
            for connection in producer.sockets.values():
                selector.register(connection, selectors.EVENT_READ, (producer, connection))
            producer.begin()
        while count:
            if not (ready := selector.select(TIMEOUT_S)):
                raise TimeoutError(f"no response within {TIMEOUT_S} s")
            for key, _ in ready:
                producer, connection = key.data
                if producer.receive(connection):
                    count -= 1
                    if count >= len(producers):
                        producer.begin()


def _init_producer_id(address: str, name: str) -> bytes:
    deadline = time.monotonic() + TIMEOUT_S
    with closing(RawConnection(address)) as connection:
        while time.monotonic() < deadline:
            response = connection.call(
                ApiKey.INIT_PRODUCER_ID,
                "init_producer_id",
                4,
                transactional_id=name,
                transaction_timeout=60_000,
            )
            if not response.error_code:
                return _IDENTITY.pack(response.producer_id, response.producer_epoch)
            time.sleep(0.05)
    raise TimeoutError(f"InitProducerId failed with {response.error_code!r}")


def _connect(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    connection = socket.create_connection((host, int(port)))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _frame(api: ApiKey, version: int, **fields: object) -> bytes:
    return codec.encode_request(api, version, 1, "bench", codec.build_request(api, version, None, **fields))
