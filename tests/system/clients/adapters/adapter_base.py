"""A thin common interface to the stock Kafka clients, so that each scenario is written once.

An adapter adds no retries and no waiting, and lets the client's own exceptions through (`is_fenced` only classifies
them).
To add a client, subclass Client, Producer and Consumer in a new module and append it to client_adapters.CLIENTS.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import ClassVar, NamedTuple

CALL_TIMEOUT_S = 60.0
HEARTBEAT_MS = 200
READ_COMMITTED = "read_committed"
READ_UNCOMMITTED = "read_uncommitted"

Partition = tuple[str, int]


class Record(NamedTuple):
    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]


class Producer(ABC):
    """A producer. Timeouts are those of the underlying client."""

    @abstractmethod
    def init_transactions(self) -> None: ...

    @abstractmethod
    def begin(self) -> None: ...

    @abstractmethod
    def send(
        self,
        topic: str,
        partition: int,
        value: bytes,
        *,
        key: bytes | None = None,
        headers: Sequence[tuple[str, bytes]] = (),
    ) -> None:
        """Queue a record. A failure is raised by flush() or commit()."""

    @abstractmethod
    def flush(self) -> None:
        """Wait until every sent record is acknowledged, and raise the first failure."""

    @abstractmethod
    def send_offsets(self, consumer: "Consumer", offsets: Mapping[Partition, int]) -> None: ...

    @abstractmethod
    def commit(self) -> None: ...

    @abstractmethod
    def abort(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...


class Consumer(ABC):
    @abstractmethod
    def assign(self, partitions: Iterable[Partition], *, from_committed: bool = False) -> None:
        """Read `partitions` from the start, or from the group's committed offsets if `from_committed` is set."""

    @abstractmethod
    def subscribe(self, topic: str) -> None: ...

    @abstractmethod
    def seek(self, partition: Partition, offset: int) -> None: ...

    @abstractmethod
    def poll(self, timeout_s: float) -> list[Record]: ...

    @abstractmethod
    def position(self, partition: Partition) -> int:
        """Return the next offset to fetch, which also advances past records that applications never see."""

    @abstractmethod
    def commit(self, offsets: Mapping[Partition, int]) -> None: ...

    @abstractmethod
    def committed(self, partition: Partition) -> int | None: ...

    @abstractmethod
    def assignment(self) -> set[Partition]: ...

    @abstractmethod
    def begin_and_end(self, partition: Partition) -> tuple[int, int]: ...

    @abstractmethod
    def close(self) -> None: ...


class Client(ABC):
    """Creates one client library's producers and consumers for one broker."""

    name: ClassVar[str]
    lacks: ClassVar[Mapping[str, str]] = {}
    """Features that this client lacks, with the reason. Scenarios that need one are skipped, wholly or in part."""

    elsewhere: ClassVar[frozenset[tuple[str, str]]] = frozenset()
    """(feature, missing capability) pairs for which client-specific tests cover the feature instead."""
    shows: str | None = None
    """The feature that scenarios demonstrate with this client variant, overriding the one that they declare."""

    def __init__(self, bootstrap: str) -> None:
        self.bootstrap = bootstrap

    @abstractmethod
    def producer(
        self,
        *,
        transactional_id: str | None = None,
        idempotent: bool = False,
        compression: str = "none",
        transaction_timeout_ms: int = 60_000,
    ) -> Producer: ...

    @abstractmethod
    def consumer(
        self,
        *,
        isolation: str = READ_COMMITTED,
        group: str | None = None,
        instance_id: str | None = None,
        session_timeout_ms: int = 10_000,
        max_wait_ms: int = 100,
    ) -> Consumer: ...

    @abstractmethod
    def is_fenced(self, error: BaseException) -> bool:
        """Return whether `error` is how this client reports that the producer was fenced."""
