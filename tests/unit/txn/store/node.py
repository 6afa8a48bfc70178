"""One node's replicated store, with a fake Raft group that commits when the test says so."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.support.sim.loop import SimScheduler
from txn.store import Applied, MetaStore, NotLeading, Op, Options, Replicated
from txn.store.replicated import Image

OPTIONS = Options(snapshot_step_records=2, snapshot_pause_ms=1)


class Node:
    """A node that is also its own `Proposer`: proposals are appended to `log`."""

    def __init__(self, image: Image | None = None, options: Options = OPTIONS) -> None:
        self.scheduler = SimScheduler()
        self.replicated = Replicated(self.scheduler, options, image or Image())
        self.view = self.replicated.view
        self.log: dict[int, bytes] = {}
        self.last = self.replicated.applied_lsn
        self.refusal: Exception | None = None
        self.outcomes: list[Any] = []

    def next_lsn(self) -> int:
        return self.last + 1

    def propose(self, payload: bytes) -> int:
        if self.refusal is not None:
            raise self.refusal
        self.last += 1
        self.log[self.last] = payload
        return self.last

    def barrier(self, done: Callable[[Exception | None], None]) -> None:
        """No majority ever confirms this node."""
        self.scheduler.call_soon(done, NotLeading(None))

    def lead(self) -> MetaStore:
        """Become leader, after the first entry of the new term."""
        self.last += 1
        self.replicated.passed(self.last, own=False)
        return self.replicated.lead(self)

    def commit(self, upto: int) -> None:
        for lsn in sorted(self.log):
            if self.replicated.applied_lsn < lsn <= upto:
                self.replicated.committed(lsn, self.log[lsn], own=True)

    def tell(self, name: str) -> Callable[[Exception | None], None]:
        return lambda error: self.outcomes.append((name, type(error)))

    def told(self) -> list[Any]:
        self.scheduler.run_ready()
        outcomes, self.outcomes = self.outcomes, []
        return outcomes

    def contents(self) -> dict[str, tuple[Any, int]]:
        return {key: tuple(record) for key, record in self.view.scan("")}


class Leader(Node):
    """A node that leads from lsn 0 on, or from its snapshot, and commits each batch that `apply` is given."""

    def __init__(self, image: Image | None = None, options: Options = OPTIONS) -> None:
        super().__init__(image, options)
        self.store = self.replicated.lead(self)

    def apply(self, *ops: Op) -> Applied:
        applied = self.store.apply(ops)
        self.commit(applied.lsn)
        return applied

    def from_snapshot(self) -> Leader:
        """Return a node that has loaded a snapshot of this one."""
        image = Image(lsn=self.store.lsn)
        for part in self.replicated.snapshot_parts():
            image.add_snapshot_part(part)
        return Leader(image)
