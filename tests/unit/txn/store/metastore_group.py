"""The store and model of `metastore_model`, with the store replicated by a Raft group of one node."""

from __future__ import annotations

import random
from collections.abc import Sequence

from broker.metadata.data_directory import make_dir_durable
from broker.replicas.raft.hard_states import HardStateTable
from broker.replicas.raft.metadata_group import METADATA_GROUP, MetadataGroup, Role
from broker.replicas.raft.peer_directory import peer_endpoint
from broker.replicas.raft.raft_log import LogLimits
from raftish.core.config import Config
from raftish.core.membership import Membership
from raftish.host.host import Host
from tests.unit.txn.store.metastore_model import OPTIONS, SCHEMA, Pair
from txn.store import Conflict, Op

LIMITS = LogLimits(part_bytes=1500, keep_bytes=500)


class _NoNetwork:
    def send(self, peer: int, messages: object) -> None:
        raise AssertionError("a single-node group sends no messages")

    send_beats = send


class GroupPair(Pair):
    """Control entries take an LSN in the model too, but change nothing."""

    group: MetadataGroup

    def open(self) -> None:
        self.disk.flush_delay_ms = 0
        make_dir_durable(self.disk, "a")
        hard_states = HardStateTable(self.disk, self.scheduler, "a/hard-states")
        if METADATA_GROUP not in hard_states:
            hard_states.add(METADATA_GROUP, 0)
        self.host = Host(1, Config(), self.scheduler, hard_states, _NoNetwork(), random.Random(1).random)
        failures: list[Exception] = []
        self.group = MetadataGroup(
            1,
            self.disk,
            self.scheduler,
            "a/meta",
            SCHEMA,
            rpc=peer_endpoint(1, _NoNetwork(), self.scheduler, 1),
            on_lead=lambda store, term: None,
            on_follow=lambda: None,
            fatal=failures.append,
            options=OPTIONS,
            limits=LIMITS,
        )
        self.group.join(self.host, hard_states.state(METADATA_GROUP), Membership(frozenset({1})))
        self.scheduler.run_until(lambda: self.group.role is Role.LEADING or bool(failures))
        assert not failures
        self.disk.flush_delay_ms = 3
        self.store = self.group.store
        self.mirrors = []
        # The first entry of the new term follows the recovered log.
        found = self.group.replicated.applied_lsn - 1
        assert found >= self._floor, f"batch {self._floor} was promised, recovered up to {found}"
        assert found <= self.model.lsn
        self.model.roll_back(found)
        self._pass()
        self.durable_lsn = self.written_lsn = self._floor = self.model.lsn
        self.check()

    def _pass(self) -> None:
        self.model.history.append(self.model.history[-1])

    def apply(self, ops: Sequence[Op]) -> int:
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

    def crash(self, seed: int, keep: str = "random") -> None:
        self.host.close()
        super().crash(seed, keep)

    def kill(self) -> None:
        self.host.close()
        super().kill()

    def restart(self) -> None:
        closed: list[Exception | None] = []
        self.store.close(closed.append)
        self.scheduler.run_until(lambda: bool(closed))
        assert closed == [None]
        self._floor = self.model.lsn
        self.host.close()
        self.group.close()
        self.scheduler.run_until_idle()
        self.open()

    def wait_written(self) -> None:
        """Wait for the commit, because in a Raft group a kill may lose uncommitted batches."""
        self.wait_durable(self.store.lsn)

    def check(self) -> None:
        contents = self.model.contents
        assert {key: tuple(record) for key, record in self.store.scan("")} == contents
        assert self.model.lsn >= self.store.lsn
        assert len(self.store) == len(contents)

    def check_mirrors(self) -> None:
        if self.store.durable_lsn >= self.store.lsn:
            super().check_mirrors()
