"""Code shared by all workloads: the systems under test, sample statistics, and alternating measurement rounds."""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol, TypeVar

from bench.load import JavaLoad
from bench.report import percentile, shown
from bench.systems import shims
from bench.systems.kafka import FLUSH_INTERVAL, KafkaProcess
from bench.systems.sealog import SealogProcess
from bench.systems.server_process import ServerProcess

Found = TypeVar("Found")

SEALOG = "sealog"
KAFKA = "Kafka"
KAFKA_FLUSH = "Kafka, flush"
KAFKA_TUNED = "Kafka, tuned"
SYSTEMS: Mapping[str, str] = {
    SEALOG: "every acknowledged record and commit is on disk",
    KAFKA: "default settings: no flush before a response",
    KAFKA_FLUSH: "log.flush.interval.messages=1: a flush before each response, which matches sealog's durability",
    KAFKA_TUNED: "default durability; add.partitions.to.txn.retry.backoff.ms=1 instead of 20, for transactions that "
    "must wait for the previous transaction's markers",
}

_KAFKA_SETTINGS = {
    "log.segment.bytes": str(1 << 30),
    # Otherwise a deleted topic's files would be removed a minute later, while another system is being measured.
    "log.segment.delete.delay.ms": "100",
    "log.initial.task.delay.ms": "100",
    # Kafka's defaults. KafkaProcess shortens them for tests.
    "broker.session.timeout.ms": "9000",
    "broker.heartbeat.interval.ms": "2000",
}


class Shared(Protocol):
    """The processes that outlive a workload. See `bench.pool.Pool`."""

    def client(self) -> JavaLoad: ...

    def brokers(self, setting: Setting) -> Mapping[str, ServerProcess]: ...


@dataclass(slots=True)
class Setting:
    """The environment of a workload.

    Attributes:
        folder: Holds the brokers' data.
        say: Prints a progress line.
        warming_up: Returns a context whose duration does not count against the workload's time limit.
    """

    folder: Path
    systems: Sequence[str] = tuple(SYSTEMS)
    say: Callable[[str], None] = print
    shared: Shared | None = None
    warming_up: Callable[[], AbstractContextManager[None]] = nullcontext
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def client(self) -> JavaLoad:
        """Return the run's Java client. The caller must not close it."""
        assert self.shared is not None, "only the workloads of a comparison share processes"
        return self.shared.client()

    def warm(self) -> Mapping[str, ServerProcess]:
        """Return the run's warmed-up brokers. They have the topic `turns.TOPIC`, and those of earlier workloads."""
        assert self.shared is not None, "only the workloads of a comparison share processes"
        return self.shared.brokers(self)

    def without(self, name: str) -> Setting:
        """Return a copy that omits the system `name`."""
        return replace(self, systems=[one for one in self.systems if one != name])

    def new_folder(self, name: str) -> Path:
        return self.folder / f"{name.lower().replace(', ', '-')}-{next(self._numbers)}"

    def system(
        self,
        name: str,
        *,
        flush_delay_ms: float = 0,
        settings: Mapping[str, object] | None = None,
        kafka_settings: Mapping[str, str] | None = None,
    ) -> ServerProcess:
        """Create the named system with a new data directory, without starting it."""
        env = {}
        if flush_delay_ms:
            env = shims.preload(shims.build("slowflush")) | shims.slow_flushes(int(flush_delay_ms * 1000))
        data = self.new_folder(name)
        if name == SEALOG:
            return SealogProcess(data, env=env, settings=settings)
        own = _KAFKA_SETTINGS | dict(kafka_settings or {})
        if name == KAFKA_FLUSH:
            own[FLUSH_INTERVAL] = "1"
        if name == KAFKA_TUNED:
            own["add.partitions.to.txn.retry.backoff.ms"] = "1"
        return KafkaProcess(data, env=env, settings=own, heap="2g")

    @contextmanager
    def running(self, *, flush_delay_ms: float = 0) -> Iterator[dict[str, ServerProcess]]:
        """Run fresh instances of all systems at once. Idle ones use almost no CPU while another is measured."""
        with ExitStack() as stack:
            yield {
                name: stack.enter_context(self.system(name, flush_delay_ms=flush_delay_ms))
                for name in self.systems
            }


@dataclass(slots=True)
class Samples:
    """The measured values of one metric, grouped by round."""

    rounds: list[list[float]] = field(default_factory=list)
    client_cpu_ms: float = math.nan
    broker_cpu_ms: float = math.nan
    jit_cpu_ms: float = math.nan
    """CPU time per measured value. The broker's JIT compiler threads count only towards the last."""

    @classmethod
    def of_times(cls, answers: Sequence[Mapping[str, Any]], name: str) -> Samples:
        """Build samples in milliseconds from the microsecond timings under `name` in each round's response."""
        rounds = [[micros / 1000 for micros in answer[name]] for answer in answers]
        client, broker, jit = (
            percentile([ratio(answer.get(whose, math.nan), len(answer[name])) for answer in answers], 50)
            for whose in ("client_cpu_ms", "broker_cpu_ms", "jit_cpu_ms")
        )
        return cls(rounds, client, broker, jit)

    @classmethod
    def of_rates(cls, rates: Iterable[float]) -> Samples:
        """Build samples that have one value per round."""
        return cls([[rate] for rate in rates])

    @property
    def count(self) -> int:
        return sum(map(len, self.rounds))

    @property
    def mean(self) -> float:
        return ratio(sum(map(sum, self.rounds)), self.count)

    def percentile(self, percent: float) -> float:
        return percentile([value for round_ in self.rounds for value in round_], percent)

    @property
    def p50(self) -> float:
        return self.percentile(50)

    @property
    def p99(self) -> float:
        return self.percentile(99)

    @property
    def spread(self) -> str:
        """The range of the per-round medians, formatted for display."""
        medians = [percentile(round_, 50) for round_ in self.rounds if round_]
        if not medians:
            return "-"
        return f"{shown(min(medians))} .. {shown(max(medians))}"


def alternate(names: Sequence[str], rounds: int, measure: Callable[[str], Found]) -> dict[str, list[Found]]:
    """Call `measure` for each name in each round, rotating the order, and return each name's results by round.

    Dirty pages are synced before each measurement, so that one system's flushes do not pay for another's writes.
    """
    found: dict[str, list[Found]] = {name: [] for name in names}
    for number in range(rounds):
        first = number % len(names)
        for name in (*names[first:], *names[:first]):
            os.sync()
            found[name].append(measure(name))
    return found


def ratio(value: float, to: float) -> float:
    return value / to if to else math.nan
