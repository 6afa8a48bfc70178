"""The adapter for all non-Python clients, each of which runs in a driver process.

To add a client, write a driver that implements the `driver_process` protocol with the operations used here,
subclass
RemoteClient, and append the subclass to client_adapters.CLIENTS. A driver must follow the heartbeat, offset reset
and
timeout settings in `adapter_base`. List unsupported features in `lacks`; scenarios that need them are skipped and
reported.
"""

import base64
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

from tests.support.left_out import leave_out
from tests.system.clients.adapters.adapter_base import (
    CALL_TIMEOUT_S,
    READ_COMMITTED,
    Client,
    Consumer,
    Partition,
    Producer,
    Record,
)
from tests.system.clients.adapters.driver_process import DriverProcess, DriverRefused
from tests.system.clients.features import CANNOT, FEATURES

HANG_S = 30.0
"""A call counts as hung this long after its own timeout."""

OPTIONS = ("transactional_id", "idempotent", "compression", "group", "instance_id")
"""Options that a client may lack. It may also lack a single value, such as `compression=zstd`."""

OPERATIONS = (
    "begin_and_end",
    "committed",
    "commit",
    "position",
    "seek",
    "seek_in_group",
    "send_offsets",
    "subscribe",
)
"""Operations that a client may lack. seek_in_group is a seek by a subscribed consumer.

Transactional operations are covered by the option transactional_id.
"""

PARTS = ("empty_value",)
"""Capabilities that a scenario checks in order to skip only one of its parts."""


def encoded(value: bytes | None) -> str | None:
    return None if value is None else base64.b64encode(value).decode()


def decoded(value: str | None) -> bytes | None:
    return None if value is None else base64.b64decode(value)


class RemoteClient(Client):
    _driver: ClassVar[DriverProcess | None] = None

    @classmethod
    @abstractmethod
    def command(cls) -> Sequence[str]:
        """Build the driver if necessary and return its command. Skips the test if a toolchain is missing."""

    @classmethod
    def driver(cls) -> DriverProcess:
        """Return this client's shared driver process, starting one if none is running."""
        if "_driver" not in cls.__dict__ or cls._driver is None or not cls._driver.alive:
            for lacking in cls.lacks:
                assert lacking.split("=")[0] in (*OPTIONS, *OPERATIONS, *PARTS, *FEATURES), (
                    f"{lacking}: no scenario asks for it"
                )
            cls._driver = DriverProcess(cls.name, cls.command())
        return cls._driver

    @classmethod
    def need(cls, feature: str) -> None:
        if feature in cls.lacks:
            leave_out(CANNOT, f"{feature}: {cls.lacks[feature]}")

    @classmethod
    def open(cls, op: str, **options: object) -> "RemoteHandle":
        for option, value in options.items():
            if value not in (None, False, "none"):
                cls.need(option)
                cls.need(f"{option}={value}")
        driver = cls.driver()
        return RemoteHandle(cls, driver, driver.call(op, within_s=CALL_TIMEOUT_S + HANG_S, **options))

    def producer(
        self,
        *,
        transactional_id: str | None = None,
        idempotent: bool = False,
        compression: str = "none",
        transaction_timeout_ms: int = 60_000,
        **more: object,
    ) -> Producer:
        """Create a producer. `more` holds client-specific settings, which are passed to the driver unchanged."""
        return RemoteProducer(
            self.open(
                "producer",
                bootstrap=self.bootstrap,
                transactional_id=transactional_id,
                idempotent=idempotent or transactional_id is not None,
                compression=compression,
                transaction_timeout_ms=transaction_timeout_ms,
                **more,
            )
        )

    def consumer(
        self,
        *,
        isolation: str = READ_COMMITTED,
        group: str | None = None,
        instance_id: str | None = None,
        session_timeout_ms: int = 10_000,
        max_wait_ms: int = 100,
        **more: object,
    ) -> Consumer:
        return RemoteConsumer(
            self.open(
                "consumer",
                bootstrap=self.bootstrap,
                isolation=isolation,
                group=group,
                instance_id=instance_id,
                session_timeout_ms=session_timeout_ms,
                max_wait_ms=max_wait_ms,
                **more,
            )
        )

    def is_fenced(self, error: BaseException) -> bool:
        return isinstance(error, DriverRefused) and error.fenced


class RemoteHandle:
    """A producer or consumer inside a driver process. It becomes invalid when that process exits."""

    def __init__(self, client: type[RemoteClient], driver: DriverProcess, number: int) -> None:
        self._client = client
        self._driver = driver
        self.number = number
        self._closed = False

    def need(self, feature: str) -> None:
        self._client.need(feature)

    def call(self, op: str, *, extra_s: float = 0.0, **fields: object) -> Any:
        self.need(op)
        within_s = CALL_TIMEOUT_S + HANG_S + extra_s
        return self._driver.call(op, within_s=within_s, handle=self.number, **fields)

    def close(self) -> None:
        """Close the handle. Does nothing if it is already closed or the driver has exited."""
        if not self._closed and self._driver.alive:
            self._closed = True
            self.call("close")


class RemoteProducer(Producer):
    def __init__(self, handle: RemoteHandle) -> None:
        self.handle = handle

    def init_transactions(self) -> None:
        self.handle.call("init_transactions")

    def begin(self) -> None:
        self.handle.call("begin")

    def send(
        self,
        topic: str,
        partition: int,
        value: bytes,
        *,
        key: bytes | None = None,
        headers: Sequence[tuple[str, bytes]] = (),
    ) -> None:
        self.handle.call(
            "send",
            topic=topic,
            partition=partition,
            value=encoded(value),
            key=encoded(key),
            headers=[[name, encoded(each)] for name, each in headers],
        )

    def flush(self) -> None:
        self.handle.call("flush")

    def send_offsets(self, consumer: Consumer, offsets: Mapping[Partition, int]) -> None:
        assert isinstance(consumer, RemoteConsumer)
        self.handle.call("send_offsets", consumer=consumer.handle.number, offsets=triples(offsets))

    def commit(self) -> None:
        self.handle.call("commit")

    def abort(self) -> None:
        self.handle.call("abort")

    def close(self) -> None:
        self.handle.close()


class RemoteConsumer(Consumer):
    def __init__(self, handle: RemoteHandle) -> None:
        self.handle = handle
        self._subscribed = False

    def assign(self, partitions: Iterable[Partition], *, from_committed: bool = False) -> None:
        self.handle.call("assign", partitions=list(map(list, partitions)), from_committed=from_committed)

    def subscribe(self, topic: str) -> None:
        self.handle.call("subscribe", topic=topic)
        self._subscribed = True

    def seek(self, partition: Partition, offset: int) -> None:
        if self._subscribed:
            self.handle.need("seek_in_group")
        self.handle.call("seek", topic=partition[0], partition=partition[1], offset=offset)

    def poll(self, timeout_s: float) -> list[Record]:
        return [
            Record(
                record["topic"],
                record["partition"],
                record["offset"],
                decoded(record["key"]),
                decoded(record["value"]),
                tuple((name, base64.b64decode(value)) for name, value in record["headers"]),
            )
            for record in self.handle.call("poll", extra_s=timeout_s, timeout_s=timeout_s)
        ]

    def position(self, partition: Partition) -> int:
        return int(self.handle.call("position", topic=partition[0], partition=partition[1]))

    def commit(self, offsets: Mapping[Partition, int]) -> None:
        self.handle.call("commit", offsets=triples(offsets))

    def committed(self, partition: Partition) -> int | None:
        offset: int | None = self.handle.call("committed", topic=partition[0], partition=partition[1])
        return offset

    def assignment(self) -> set[Partition]:
        return {(topic, partition) for topic, partition in self.handle.call("assignment")}

    def begin_and_end(self, partition: Partition) -> tuple[int, int]:
        begin, end = self.handle.call("begin_and_end", topic=partition[0], partition=partition[1])
        return begin, end

    def close(self) -> None:
        self.handle.close()


def triples(offsets: Mapping[Partition, int]) -> list[list[object]]:
    return [[topic, partition, offset] for (topic, partition), offset in offsets.items()]
