"""The types that the client fixtures return."""

from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from tests.support.raw.routing import RoutingKafka
from tests.system.clients.adapters.adapter_base import Client, Consumer, Producer


class Broker(NamedTuple):
    bootstrap: str
    is_sealog: bool
    pid: int | None
    """The process id, if the tests started the broker."""
    other_nodes: tuple[str, ...] = ()
    """The addresses of the rest of a cluster. Real clients find them through `bootstrap`."""

    def connect(self, *, timeout_s: float = 30.0) -> RoutingKafka:
        """Open a raw client that reaches leaders and coordinators on any node."""
        return RoutingKafka(",".join((self.bootstrap, *self.other_nodes)), timeout_s=timeout_s)

    def rss_bytes(self) -> int | None:
        if self.pid is None:
            return None
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith("VmRSS:"):
                return int(line.split()[1]) * 1024
        raise AssertionError("no VmRSS")


class Opened:
    """The clients that one test has opened. They are closed when it ends, even on failure."""

    def __init__(self, client: Client, stack: ExitStack) -> None:
        self.client = client
        self._stack = stack

    def can(self, feature: str) -> bool:
        """Return whether this client supports an optional feature, so that a scenario can skip one of its parts."""
        return feature not in self.client.lacks

    def producer(self, **options: object) -> Producer:
        """Open a producer. A transactional producer is returned already initialized."""
        producer = self.client.producer(**options)  # type: ignore[arg-type]
        self._stack.callback(producer.close)
        if options.get("transactional_id") is not None:
            producer.init_transactions()
        return producer

    def consumer(self, **options: object) -> Consumer:
        consumer = self.client.consumer(**options)  # type: ignore[arg-type]
        self._stack.callback(consumer.close)
        return consumer
