"""The client and the warmed-up brokers that the workloads of one run share.

A JVM compiles code only after thousands of calls. Sharing lets even a quick run measure a warm Kafka.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import TracebackType
from typing import Self

from bench.load import JavaLoad
from bench.setting import KAFKA, KAFKA_FLUSH, SEALOG, Setting
from bench.systems.kafka_modes import KafkaMode
from bench.systems.server_process import ServerProcess
from bench.workloads.concurrent import WIDTH
from bench.workloads.turns import PARTITIONS, TOPIC

_SEALOG_SHARE = 10
"""sealog has no JIT compiler, and gets one in this many of the warm-up's transactions."""
_PRODUCERS = 64
_ROUND_S = 8.0


class Pool:
    """Starts the shared processes on first use. Leaving the `with` block kills them.

    Args:
        setting: The systems to run, and the directory for their data.
        warmup_transactions: How many unmeasured transactions Kafka runs after its start. It is a count and not a
            time, because the JVM compiles by call counts, and a cold Kafka on a slow machine makes few calls.
    """

    def __init__(self, setting: Setting, warmup_transactions: int) -> None:
        self._setting = setting
        self._warmup_transactions = warmup_transactions
        self._client_stack = ExitStack()
        self._client: JavaLoad | None = None
        self._brokers: dict[str, ServerProcess] = {}

    def client(self) -> JavaLoad:
        if self._client is None:
            self._client = self._client_stack.enter_context(JavaLoad())
        return self._client

    def brokers(self, setting: Setting) -> Mapping[str, ServerProcess]:
        """Return a warm broker of each of `setting.systems`. A broker that has exited is replaced."""
        found: dict[str, ServerProcess] = {}
        for name in setting.systems:
            if name in (KAFKA, KAFKA_FLUSH):
                found[name] = KafkaMode(self._warm(setting, KAFKA), flushes=name == KAFKA_FLUSH)
            else:
                found[name] = self._warm(setting, name)
        if KAFKA in found:
            found[KAFKA].select()  # for workloads that bring their own client
        return found

    def _warm(self, setting: Setting, name: str) -> ServerProcess:
        known = self._brokers.get(name)
        if known is not None and known.process is not None and known.process.poll() is None:
            return known
        shape = {"topic": TOPIC, "partitions": PARTITIONS}
        left = self._warmup_transactions // (_SEALOG_SHARE if name == SEALOG else 1)
        producers = min(_PRODUCERS, max(left, 1))
        with setting.warming_up(), _ended_on_error(self._setting.system(name)) as broker:
            load = self.client()
            load.ask("topic", broker.start(), **shape)
            while left > 0:
                setting.say(f"warming up {name}: {left:,} transactions to go")
                length = {"seconds": min(_ROUND_S, 0.3 + left / 2_000), "warmup_s": 0}
                left -= len(
                    load.ask("concurrent", broker, **shape, **length, width=WIDTH, producers=producers)["txn"]
                )
        self._brokers[name] = broker
        return broker

    def stop_client(self) -> None:
        """Kill the client, which may be in the middle of a request after a failure."""
        self._client_stack.close()
        self._client = None

    def stop_brokers(self) -> None:
        """Kill the brokers. An idle Kafka takes about 4 % of a core away from other workloads."""
        while self._brokers:
            self._brokers.popitem()[1].end()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop_client()
        self.stop_brokers()


@contextmanager
def _ended_on_error(broker: ServerProcess) -> Iterator[ServerProcess]:
    try:
        yield broker
    except BaseException:
        broker.end()
        raise
