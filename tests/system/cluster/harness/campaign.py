"""A fault campaign: runs a load, injects faults in sequence, measures each outage, and checks the history."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol

from tests.simulation.history import Violation
from tests.system.cluster.harness.faults import Trouble, troubles
from tests.system.cluster.harness.lanes import Lanes
from tests.system.cluster.harness.machines import ClusterUnderTest
from tests.system.cluster.harness.times import ServiceTimes

POLL_S = 0.005


class LoadOnCluster(Protocol):
    """The interface of a campaign's load."""

    lanes: Lanes

    def start(self) -> None: ...

    def troubled(self) -> None:
        """Notify the load that a fault has begun or ended."""
        ...

    def judge(self) -> list[Violation]: ...

    def report(self) -> str: ...


@dataclass(frozen=True, slots=True)
class Limits:
    """Time limits in seconds. The run fails if service does not resume within `back_s`."""

    start_s: float = 30.0
    back_s: float = 20.0
    without_majority_s: float = 1.0


class Campaign:
    """One campaign. The caller starts and stops the cluster.

    `say` prints a progress line. `plan`, if given, replaces the faults derived from the seed.
    """

    def __init__(
        self,
        cluster: ClusterUnderTest,
        load: LoadOnCluster,
        *,
        seed: int,
        faults: int,
        plan: Iterable[Trouble] | None = None,
        limits: Limits = Limits(),
        say: Callable[[str], None] = print,
    ) -> None:
        self.cluster = cluster
        self.load = load
        self.seed = seed
        self.faults = faults
        self.plan = troubles(seed, faults, cluster.nodes, cluster.fault_kinds) if plan is None else plan
        self.limits = limits
        self.times = ServiceTimes()
        self._say = say
        self._number = 0

    def run(self) -> list[Violation]:
        """Run the campaign and return the violations in the history.

        Raises:
            AssertionError: Service did not resume in time, or a process exited unexpectedly. The message names the
                fault.
        """
        lanes = self.load.lanes
        self._say(f"seed {self.seed}, {self.faults} faults")
        self.load.start()
        lanes.mark()
        self._wait("the first service", lanes.names, self.limits.start_s)
        began = time.monotonic()
        for trouble in self.plan:
            self._number += 1
            self._one(trouble)
        self._say(f"{self.faults} faults in {time.monotonic() - began:.0f} s\n{self.times.table()}")
        return self.load.judge()

    def _one(self, trouble: Trouble) -> None:
        lanes = self.load.lanes
        self.cluster.begin(trouble)
        lanes.mark()
        self.load.troubled()
        if trouble.serves_meanwhile:
            away_s = self._wait(f"service beside {trouble}", lanes.names, self.limits.back_s)
            self.times.meanwhile[trouble.kind].append(away_s)
            time.sleep(trouble.hold_s)
        else:
            time.sleep(self.limits.without_majority_s)
        lanes.mark()
        self.cluster.end(trouble)
        self.load.troubled()
        self.times.after[trouble.kind].append(
            self._wait(f"service after {trouble}", lanes.names, self.limits.back_s)
        )
        # The next fault must start from a cluster with all nodes up.
        self.cluster.wait_for_all()

    def _wait(self, what: str, wanted: tuple[str, ...], limit_s: float) -> float:
        lanes = self.load.lanes
        deadline = time.monotonic() + limit_s
        while missing := lanes.missing(wanted):
            self.cluster.check_alive()
            assert time.monotonic() < deadline, (
                f"trouble {self._number} of seed {self.seed}: {what} is not there after {limit_s} s: "
                f"{', '.join(missing)}\n{self.load.report()}\n{self.times.table()}\n{self.cluster.logs()}"
            )
            time.sleep(POLL_S)
        return lanes.back_after_s(wanted)
