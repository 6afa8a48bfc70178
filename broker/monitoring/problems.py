"""The one list of states that need an operator.

The log, `sealog cluster status`, the console, `/health/ready` and the `sealog_problems` metric all show this list.
Problems are not reported and withdrawn by events. `Monitor` derives them from the node's state on every check, so a
problem cannot outlive its cause. To add one, add a `Kind`, yield a `Finding` for it, and write its runbook section.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Iterable
from typing import Final, NamedTuple

from wire.admin.inspection import SEVERITIES, Problem, Severity

log = logging.getLogger("sealog")

LOG_DELAY_MS: Final = 5_000
"""An election or a restart causes some problems briefly. Those are logged only once they have lasted this long."""
LOGGED_PER_KIND: Final = 10
"""Lines per kind and check. One dead node can affect thousands of ranges; the rest are counted in one more line."""


class _Traits(NamedTuple):
    label: str
    severity: Severity
    blocks_readiness: bool = False
    transient: bool = False


class Kind(enum.Enum):
    """The kinds of problems. Each label is a heading in docs/operations/runbook.md.

    Only a fault of the node itself blocks its readiness. Otherwise one leaderless range would take every node out of
    a load balancer.
    """

    NO_CONTROLLER = _Traits("no_controller", "critical", blocks_readiness=True, transient=True)
    REPLICA_FAILED = _Traits("replica_failed", "critical", blocks_readiness=True)
    REPLICA_DAMAGED = _Traits("replica_damaged", "critical")
    REPLICA_REBUILDING = _Traits("replica_rebuilding", "warning", blocks_readiness=True)
    REPLICA_LOST = _Traits("replica_lost", "critical", blocks_readiness=True, transient=True)
    DATA_REPAIRED = _Traits("data_repaired", "info")
    DISK_FULL = _Traits("disk_full", "critical", blocks_readiness=True)
    DISK_STALLED = _Traits("disk_stalled", "critical")
    DISK_LOW = _Traits("disk_low", "warning")
    CLEANUP_FAILED = _Traits("cleanup_failed", "warning")
    REMOTE_WRITE_FAILED = _Traits("remote_write_failed", "warning", transient=True)
    REMOTE_READ_FAILED = _Traits("remote_read_failed", "warning", transient=True)
    BACKUP_FAILED = _Traits("backup_failed", "warning")
    NODE_UNREACHABLE = _Traits("node_unreachable", "warning", transient=True)
    PEER_LINK_DEGRADED = _Traits("peer_link_degraded", "warning", transient=True)
    RANGE_LEADERLESS = _Traits("range_leaderless", "critical", transient=True)
    RANGE_UNDER_REPLICATED = _Traits("range_under_replicated", "warning", transient=True)
    TRANSACTION_STUCK = _Traits("transaction_stuck", "warning")

    @property
    def label(self) -> str:
        """The name in logs, metrics and the admin API."""
        return self.value.label


class Finding(NamedTuple):
    """A problem that a check sees now. `kind` and `subject` identify it from one check to the next."""

    kind: Kind
    subject: str
    message: str


_Key = tuple[Kind, str]


class Problems:
    """Remembers since when each problem exists, and logs its start and its end once."""

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id
        self._active: dict[_Key, Problem] = {}
        self._logged: set[_Key] = set()

    def describe(self, findings: Iterable[Finding], now_ms: int) -> dict[_Key, Problem]:
        """Turn some of a check's findings into problems for `update`. A known problem keeps its start time."""
        found = {}
        for kind, subject, message in findings:
            known = self._active.get((kind, subject))
            found[kind, subject] = Problem(
                kind=kind.label,
                severity=kind.value.severity,
                subject=subject,
                message=message,
                node=self._node_id,
                since_ms=known.since_ms if known is not None else now_ms,
            )
        return found

    def update(self, found: dict[_Key, Problem], now_ms: int) -> None:
        """Replace the list with the result of a complete check."""
        before, self._active = self._active, found
        ended = [key for key in before if key in self._logged and key not in self._active]
        begun = [
            key
            for key, problem in self._active.items()
            if key not in self._logged
            and (not key[0].value.transient or now_ms - problem.since_ms >= LOG_DELAY_MS)
        ]
        self._logged.difference_update(ended)
        self._logged.update(begun)
        for kind in Kind:
            level = logging.ERROR if kind.value.severity == "critical" else logging.WARNING
            _log_some(
                level,
                "problem",
                kind,
                [(key[1], self._active[key].message) for key in begun if key[0] is kind],
            )
            _log_some(logging.INFO, "resolved", kind, [(key[1], key[1]) for key in ended if key[0] is kind])

    @property
    def active(self) -> list[Problem]:
        """The problems of the last check, critical ones first."""
        return worst_first(self._active.values())

    @property
    def blocks_readiness(self) -> bool:
        """Whether clients should avoid this node."""
        return any(kind.value.blocks_readiness for kind, _ in self._active)


def worst_first(problems: Iterable[Problem]) -> list[Problem]:
    """Sort by severity, and then by kind and subject."""
    return sorted(problems, key=lambda one: (SEVERITIES.index(one.severity), one.kind, one.subject))


def _log_some(level: int, event: str, kind: Kind, entries: list[tuple[str, str]]) -> None:
    fields = {"event": event, "problem": kind.label}
    for subject, text in entries[:LOGGED_PER_KIND]:
        log.log(level, "%s %s: %s", event, kind.label, text, extra={**fields, "subject": subject})
    if len(entries) > LOGGED_PER_KIND:
        log.log(level, "%s %s: and %d more", event, kind.label, len(entries) - LOGGED_PER_KIND, extra=fields)
