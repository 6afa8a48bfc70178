"""What workloads have in common: where they run, the systems they compare, and turns that alternate."""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from bench.report import percentile, shown
from bench.systems import shims
from bench.systems.kafka import KafkaProcess
from bench.systems.sealog import SealogProcess
from bench.systems.server_process import ServerProcess

Found = TypeVar("Found")

SEALOG = "sealog"
KAFKA = "Kafka"
KAFKA_FLUSH = "Kafka, flush"
KAFKA_TUNED = "Kafka, tuned"
SYSTEMS: Mapping[str, str] = {
    SEALOG: "every acknowledged record and commit is on the disk",
    KAFKA: "its default: nothing is flushed before an answer",
    KAFKA_FLUSH: "log.flush.interval.messages=1: a flush before each answer, the durability that sealog gives",
    KAFKA_TUNED: "as its default; add.partitions.to.txn.retry.backoff.ms=1, not 20, for a transaction that meets the "
    "last one's markers",
}

_KAFKA_SETTINGS = {
    "log.segment.bytes": str(1 << 30),
    # Or a deleted topic's files would go a minute later, while another system is measured.
    "log.segment.delete.delay.ms": "100",
    "log.initial.task.delay.ms": "100",
    # As Kafka has them; tests use shorter ones.
    "broker.session.timeout.ms": "9000",
    "broker.heartbeat.interval.ms": "2000",
}


@dataclass(slots=True)
class Setting:
    """`folder` is where brokers keep their data; `say` prints a line of progress."""

    folder: Path
    systems: Sequence[str] = tuple(SYSTEMS)
    say: Callable[[str], None] = print
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def without(self, name: str) -> Setting:
        """For a workload that has no question to that system."""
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
        """A system with a new folder, not started."""
        env = {}
        if flush_delay_ms:
            env = shims.preload(shims.build("slowflush")) | shims.slow_flushes(int(flush_delay_ms * 1000))
        data = self.new_folder(name)
        if name == SEALOG:
            return SealogProcess(data, env=env, settings=settings)
        own = _KAFKA_SETTINGS | dict(kafka_settings or {})
        if name == KAFKA_FLUSH:
            own["log.flush.interval.messages"] = "1"
        if name == KAFKA_TUNED:
            own["add.partitions.to.txn.retry.backoff.ms"] = "1"
        return KafkaProcess(data, env=env, settings=own, heap="2g")

    @contextmanager
    def running(self, *, flush_delay_ms: float = 0) -> Iterator[dict[str, ServerProcess]]:
        """All systems, fresh, side by side; idle ones cost next to nothing while another is measured."""
        with ExitStack() as stack:
            yield {
                name: stack.enter_context(self.system(name, flush_delay_ms=flush_delay_ms))
                for name in self.systems
            }


@dataclass(slots=True)
class Samples:
    """Measured values of one thing, round by round."""

    rounds: list[list[float]] = field(default_factory=list)
    client_cpu_ms: float = math.nan
    broker_cpu_ms: float = math.nan
    """Processor time for each value."""

    @classmethod
    def of_times(cls, answers: Sequence[Mapping[str, Any]], name: str) -> Samples:
        """In milliseconds, of what the Java client has answered under that name in each round."""
        rounds = [[micros / 1000 for micros in answer[name]] for answer in answers]
        client, broker = (
            percentile([ratio(answer.get(whose, math.nan), len(answer[name])) for answer in answers], 50)
            for whose in ("client_cpu_ms", "broker_cpu_ms")
        )
        return cls(rounds, client, broker)

    @classmethod
    def of_rates(cls, rates: Iterable[float]) -> Samples:
        """One value of each round."""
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
        """The lowest and the highest median of a round."""
        medians = [percentile(round_, 50) for round_ in self.rounds if round_]
        if not medians:
            return "-"
        return f"{shown(min(medians))} .. {shown(max(medians))}"


def alternate(names: Sequence[str], rounds: int, measure: Callable[[str], Found]) -> dict[str, list[Found]]:
    """`measure` each of them `rounds` times, another one first in each round; by name, in order of rounds.

    Before each measurement what others left unwritten goes to the disk, so that nobody pays for it in flushes.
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
