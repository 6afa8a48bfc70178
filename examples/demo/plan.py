"""Definitions shared by the main process and the workers: names, sizes and worker reports."""

from dataclasses import dataclass
from multiprocessing.queues import Queue
from multiprocessing.synchronize import Event, Semaphore
from typing import Any, Literal, NamedTuple

FLIGHT_PARTITIONS = 6
TOTAL_PARTITIONS = 3
FEEDERS = 2
TOTALLERS = 2
ABORT_EVERY = 8
TRANSACTION_TIMEOUT_MS = 60_000
Stage = Literal["flights", "airport-totals"]


@dataclass(frozen=True)
class Plan:
    """The parameters of one run. Topic, group and transactional ids end in `suffix`, so runs can share a broker."""

    bootstrap: str
    flights: int
    suffix: str
    kills: bool

    @property
    def source_topic(self) -> str:
        """An empty topic whose partition n represents shard n of the file.

        It lets a feeder commit its file position as an ordinary offset, in the transaction that writes the flights.
        """
        return f"flights-file{self.suffix}"

    @property
    def flights_topic(self) -> str:
        return f"flights{self.suffix}"

    @property
    def totals_topic(self) -> str:
        return f"airport-totals{self.suffix}"

    @property
    def feeder_group(self) -> str:
        return f"demo-feeder{self.suffix}"

    @property
    def totals_group(self) -> str:
        return f"demo-totals{self.suffix}"

    def transactional_id(self, stage: Stage, worker: int) -> str:
        return f"demo-{stage}{self.suffix}-{worker}"

    @property
    def flights_per_transaction(self) -> int:
        return max(10, min(2_000, self.flights // 20))


Kind = Literal["committed", "aborted", "in-doubt", "kill-me", "idle", "done", "failed"]


class Report(NamedTuple):
    """A message from a worker to the main process. `kind` is one of:

    committed, aborted: The broker acknowledged this outcome.
    in-doubt: The transaction failed with an error. `resolved` says whether it committed, or is None if that is
    unknown.
    kill-me: A transaction with acknowledged records is open, and the worker waits until the broker has been killed.
    idle: The worker has read `partitions` to the end.
    done, failed: The worker is exiting.
    """

    kind: Kind
    stage: Stage
    worker: int
    transaction: str = ""
    records: int = 0
    flights: int = 0
    resolved: bool | None = None
    partitions: tuple[int, ...] = ()
    message: str = ""


@dataclass(frozen=True)
class Wires:
    """The multiprocessing objects that every worker gets."""

    reports: "Queue[Report]"
    go: Event
    """Set once the topics exist."""
    stop: Event
    """Set once all input is processed, to make the workers exit."""


@dataclass(frozen=True)
class KillOrder:
    """Makes the first worker of a stage that has processed `at` flights request one broker kill."""

    at: int
    permit: Semaphore
    killed: Event

    def is_due(self, done: int) -> bool:
        """Return whether the calling worker should request the kill. True at most once across all workers."""
        return done >= self.at and self.permit.acquire(block=False)

    def request_kill(self, wires: Wires, report: Report) -> None:
        """Ask the main process to kill the broker, and wait until it has."""
        wires.reports.put(report)
        self.killed.wait()


def client_settings(plan: Plan) -> dict[str, Any]:
    """Return the settings common to all clients. Short backoffs make them reconnect quickly after a kill."""
    return {
        "bootstrap_servers": plan.bootstrap,
        "reconnect_backoff_ms": 20,
        "reconnect_backoff_max_ms": 200,
        "retry_backoff_ms": 50,
    }
