"""A naive model of the metadata store, and a harness that compares it with a real store across crashes."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from broker.metadata.data_directory import make_dir_durable
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_group import METADATA_GROUP, MetadataGroup, Role
from broker.replicas.raft.metadata_log import MetadataLog
from broker.replicas.raft.peer_directory import peer_endpoint
from broker.replicas.raft.refill import Refills
from raftish.core.config import Config
from raftish.core.membership import Membership
from raftish.host.group import Group
from raftish.host.host import Host
from tests.support.sim.disk import SimDisk
from tests.support.sim.loop import SimScheduler
from txn.store import (
    ABSENT,
    ANY,
    WITHIN_BATCH,
    Change,
    Conflict,
    Delete,
    Event,
    MetaStore,
    Op,
    Options,
    Put,
    Record,
    Snapshot,
)

Contents = dict[str, tuple[Any, int]]

OPTIONS = Options(
    snapshot_log_bytes=1500,
    snapshot_step_records=3,
    snapshot_step_bytes=120,
)
"""Small limits, so that a short run covers snapshots."""


class _NoNetwork:
    def send(self, peer: int, messages: object) -> None:
        raise AssertionError("a single-node group sends no messages")

    send_beats = send


@dataclass
class Model:
    """The contents after every batch."""

    history: list[Contents] = field(default_factory=lambda: [{}])
    """The contents by lsn."""

    @property
    def lsn(self) -> int:
        return len(self.history) - 1

    @property
    def contents(self) -> Contents:
        return self.history[-1]

    def apply(self, ops: Sequence[Op]) -> int | tuple[str, int]:
        """Apply a batch. Return its LSN, or the key and actual version of a conflict."""
        before = self.history[-1]
        after = dict(before)
        lsn = self.lsn + 1
        touched = set()
        for op in ops:
            key = op.key
            actual = after[key][1] if key in after else ABSENT
            if key in touched and actual != ABSENT:
                actual = WITHIN_BATCH
            if op.expect not in (ANY, actual):
                return key, actual
            if isinstance(op, Put):
                after[key] = (op.value, lsn)
                touched.add(key)
            elif isinstance(op, Delete):
                after.pop(key, None)
                touched.add(key)
        if after != before:
            self.history.append(after)
        return self.lsn

    def roll_back(self, lsn: int) -> None:
        """Discard the batches after `lsn`, as a crash does."""
        del self.history[lsn + 1 :]


class Mirror:
    """Rebuilds state from a watch, and asserts that its events are consistent."""

    def __init__(self, store: MetaStore, prefix: str) -> None:
        self.prefix = prefix
        self.records: dict[str, Record] = {}
        self._lsn = -1
        self.watch = store.watch(self._listen, prefix=prefix)

    def _listen(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, Snapshot):
                assert self._lsn == -1, "a second snapshot"
                self.records = {entry.key: entry.record for entry in event.entries}
            else:
                assert self._lsn != -1, "no snapshot before the first change"
                self._follow(event)
            assert event.lsn >= self._lsn
            self._lsn = event.lsn

    def _follow(self, change: Change) -> None:
        before, after = change.old, change.new
        assert self.records.get(change.key) == before
        self.records.pop(change.key, None)
        if after is not None:
            assert after.version == change.lsn
            self.records[change.key] = after


class Pair:
    """A store in a Raft group of one, and its model, in which control entries take an LSN too but change nothing."""

    def __init__(self, seed: int = 0) -> None:
        self.seed = seed
        self.model = Model()
        self.durable_lsn = 0
        """Acknowledged by `when_durable`."""
        self._floor = 0
        """The LSN that the next `open` must recover at least."""
        self.scheduler = SimScheduler(seed=seed)
        self.disk = SimDisk(self.scheduler)
        self.mirrors: list[Mirror] = []
        self.store: MetaStore
        self._raft_group: Group | None = None

    def open(self) -> None:
        self._pass_snapshot_entries()
        self.disk.flush_delay_ms = 0
        make_dir_durable(self.disk, "a")
        hard_states = HardStateTable(self.disk, self.scheduler, "a/hard-states")
        if METADATA_GROUP not in hard_states:
            hard_states.add(METADATA_GROUP, 0)
            durable: list[Exception | None] = []
            hard_states.when_all_durable(durable.append)
            self.scheduler.run_until(lambda: bool(durable))
        self.host = Host(1, Config(), self.scheduler, hard_states, _NoNetwork(), random.Random(1).random)
        failures: list[Exception] = []
        self.group = MetadataGroup(
            MetadataLog(1, self.disk, self.scheduler),
            self.scheduler,
            Refills(self.disk, self.scheduler, peer_endpoint(1, _NoNetwork(), self.scheduler, 1)),
            on_lead=lambda store, term: None,
            on_follow=lambda: None,
            fatal=failures.append,
            options=OPTIONS,
        )
        # The first entry of the new term follows the recovered log.
        found = self.group.log.last_index
        assert found >= self._floor, f"batch {self._floor} was promised, recovered up to {found}"
        assert found <= self.model.lsn
        self._raft_group = None
        self.model.roll_back(found)
        self._pass()
        self.group.join(self.host, hard_states.state(METADATA_GROUP), Membership(frozenset({1})))
        self._raft_group = self.group.group
        self.scheduler.run_until(lambda: self.group.role is Role.LEADING or bool(failures))
        assert not failures
        self.disk.flush_delay_ms = 3
        self.store = self.group.store
        self.mirrors = []
        self.durable_lsn = self._floor = self.model.lsn
        self.check()

    def _pass_snapshot_entries(self) -> None:
        while self._raft_group is not None and self.model.lsn < self._raft_group.next_index - 1:
            self._pass()

    def _pass(self) -> None:
        self.model.history.append(self.model.history[-1])

    def crash(self, seed: int, keep: str = "random") -> None:
        """Cut the power. Call `open` afterwards."""
        self._floor = self.durable_lsn
        self.scheduler = SimScheduler(seed=seed)
        self.disk = self.disk.crash(seed, keep=keep, scheduler=self.scheduler)

    def kill(self) -> None:
        """Kill the process, which keeps all written data. Call `open` afterwards."""
        self.scheduler = SimScheduler(seed=self.seed)
        self.disk = self.disk.kill(self.scheduler)
        self._floor = self.durable_lsn

    def restart(self) -> None:
        """Close the store cleanly and reopen it."""
        self.wait_durable(self.store.lsn)
        self.scheduler.run_until(lambda: self.durable_lsn >= self.store.lsn)
        self._floor = self.store.lsn
        self.host.close()
        self.group.close()
        self.group.log.close()
        self.scheduler.run_until_idle()
        self.open()

    def apply(self, ops: Sequence[Op]) -> int:
        self._pass_snapshot_entries()
        before, known = self.model.lsn, self.store.lsn
        expected = self.model.apply(ops)
        if expected == before:
            # A batch without effect gets the LSN of the last batch, which control entries may follow.
            expected = known
        try:
            outcome: int | tuple[str, int] = self.store.apply(ops).lsn
        except Conflict as conflict:
            outcome = (conflict.key, conflict.actual)
        assert outcome == expected
        return self.store.lsn

    def wait_durable(self, lsn: int) -> None:
        def durable(error: Exception | None) -> None:
            assert error is None
            assert self.store.durable_lsn >= lsn
            self.durable_lsn = max(self.durable_lsn, lsn)

        self.store.when_durable(lsn, durable)

    def check(self) -> None:
        """Assert that the store equals the model."""
        contents = self.model.contents
        assert {key: tuple(record) for key, record in self.store.scan("")} == contents
        assert [key for key, _ in self.store.scan("/i/")] == sorted(
            k for k in contents if k.startswith("/i/")
        )
        assert self.store.lsn <= self.model.lsn
        assert len(self.store) == len(contents)

    def check_mirrors(self) -> None:
        """Assert that the mirrors equal the store. No watch events may be pending."""
        if self.store.durable_lsn >= self.store.lsn:
            for mirror in self.mirrors:
                assert mirror.records == dict(self.store.scan(mirror.prefix))


KEYS = [f"/i/{n}" for n in range(6)] + [f"/k/{n}" for n in range(6)]


def random_ops(rng: random.Random, model: Model) -> list[Op]:
    """Return a batch on a few keys, sometimes new ones, with conditions that usually hold."""
    ops: list[Op] = []
    for _ in range(rng.choice([1, 1, 2, 3, 5])):
        key = rng.choice(KEYS)
        if rng.random() < 0.2:
            key = rng.choice([k for k in model.contents if k.startswith("/q/")] or KEYS)
        actual = model.contents[key][1] if key in model.contents else ABSENT
        expect = rng.choice([ANY, ANY, actual, actual, rng.choice([ABSENT, 1, model.lsn])])
        value = rng.choice(
            [{"n": rng.randrange(4)}, rng.randrange(9), None, "x" * rng.randrange(150), [b"", {}]]
        )
        ops.append(
            rng.choice(
                [
                    Put(key, value, expect),
                    Put(key, value, expect),
                    Delete(key, expect),
                    Put(f"/q/{model.lsn}", value),
                ]
            )
        )
    return ops
