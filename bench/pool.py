"""The client and the warmed-up brokers that the workloads of one run share.

A JVM compiles code only after thousands of calls. Sharing lets even a quick run measure a warm Kafka.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import TracebackType
from typing import Self

from bench.load import JavaLoad
from bench.setting import KAFKA_FLUSH, KAFKA_TUNED, SEALOG, Setting
from bench.systems.server_process import ServerProcess
from bench.workloads.turns import warm_up

_WARMUP_SHARE = {SEALOG: 0.3, KAFKA_FLUSH: 0.3, KAFKA_TUNED: 0.7}
"""The part of the warm-up time that a system gets, if not all. sealog has no JIT, and flushes dominate the second."""


class Pool:
    """Starts the shared processes on first use. Leaving the `with` block kills them.

    Args:
        setting: The systems to run, and the directory for their data.
        warmup_s: For how long Kafka runs unmeasured transactions after its start.
    """

    def __init__(self, setting: Setting, warmup_s: float) -> None:
        self._setting = setting
        self._warmup_s = warmup_s
        self._client_stack = ExitStack()
        self._client: JavaLoad | None = None
        self._brokers: dict[str, ServerProcess] = {}

    def client(self) -> JavaLoad:
        if self._client is None:
            self._client = self._client_stack.enter_context(JavaLoad())
        return self._client

    def brokers(self, setting: Setting) -> Mapping[str, ServerProcess]:
        """Return a warm broker of each of `setting.systems`. A broker that has exited is replaced."""
        for name in setting.systems:
            known = self._brokers.get(name)
            if known is None or known.process is None or known.process.poll() is not None:
                setting.say(f"warming up {name}")
                with _ended_on_error(self._setting.system(name)) as broker:
                    warm_up(
                        self.client(), {name: broker.start()}, self._warmup_s * _WARMUP_SHARE.get(name, 1)
                    )
                self._brokers[name] = broker
        return {name: self._brokers[name] for name in setting.systems}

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
