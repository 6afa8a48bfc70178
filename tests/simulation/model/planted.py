"""One-line faults planted in the product code. The model checker must detect each of them."""

from __future__ import annotations

import contextlib
import inspect
import sys
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from storage.log.range_log import RangeLog
from storage.recovery.range_recovery import Recovery

from storage.log.flush_round import FlushRound
from txn.coordinator import end_txn, recovery, resolution
from txn.core import commit_protocol
from txn.multi_producer import transactions
from txn.store import recovery as store_recovery


@dataclass(frozen=True, slots=True)
class Planted:
    """Replaces `old` with `new` in the source of `owner.name`. `scenario` must detect the change."""

    what: str
    scenario: str
    owner: Any
    name: str
    old: str
    new: str

    @contextlib.contextmanager
    def planted(self) -> Iterator[None]:
        real = inspect.getattr_static(self.owner, self.name)
        function = real.__func__ if isinstance(real, staticmethod) else real
        source = textwrap.dedent(inspect.getsource(function))
        source = source.removeprefix("@staticmethod\n")
        assert source.count(self.old) == 1, f"{self.what}: the text to replace must occur exactly once"
        made: dict[str, Any] = {}
        code = "from __future__ import annotations\n" + source.replace(self.old, self.new)
        exec(compile(code, f"<{self.what}>", "exec"), vars(sys.modules[function.__module__]), made)
        changed = made[function.__name__]
        setattr(self.owner, self.name, staticmethod(changed) if isinstance(real, staticmethod) else changed)
        try:
            yield
        finally:
            setattr(self.owner, self.name, real)


PREPARE = "parallel-prepare"
PLANTED = [
    Planted(
        "a commit does not wait for its data",
        PREPARE,
        commit_protocol.LocalRanges,
        "when_writes_durable",
        "    waiting = len(transaction.lsns)\n",
        "    transaction.lsns.clear()\n    waiting = 0\n",
    ),
    Planted(
        "a commit does not wait for its header",
        PREPARE,
        commit_protocol.CommitProtocol,
        "_prepare_closed",
        "self._store.when_durable(lsn, store_durable)",
        "self._store.when_written(store_durable)",
    ),
    Planted(
        "a failed data flush is ignored",
        PREPARE,
        commit_protocol.LocalRanges,
        "when_writes_durable",
        "failure = failure or error",
        "failure = None",
    ),
    Planted(
        "a refused commit does not update the record of the transactional id",
        PREPARE,
        commit_protocol.CommitProtocol,
        "_refused",
        "self._record_abort(transaction, refused_ops(), recorded)",
        "self._record_abort(transaction, (), recorded)",
    ),
    Planted(
        "a retried EndTxn succeeds although the flush of its record failed",
        PREPARE,
        end_txn.EndTxnHandler,
        "end",
        "self._ids.answer_retry(held, reply)",
        "reply(Identity(held.producer_id, held.epoch))",
    ),
    Planted(
        "recovery treats every prepared transaction as complete",
        PREPARE,
        recovery.TransactionRecovery,
        "_has_all_writes",
        "return False",
        "return True",
    ),
    Planted(
        "recovery does not record an abort for the transactional id",
        PREPARE,
        recovery.TransactionRecovery,
        "_record_abort",
        "held.commit_refused()",
        "pass",
    ),
    Planted(
        "the high watermark moves with the write",
        PREPARE,
        RangeLog,
        "_write_out",
        "self._written_ends.update(framed.ends)",
        "self._written_ends.update(framed.ends); "
        "[setattr(log, 'high_watermark', end) for log, end in framed.ends.items()]",
    ),
    Planted(
        "recovery does not rewrite a range log after a failed flush",
        PREPARE,
        Recovery,
        "_rewrite",
        "for at in range(start, end, REWRITE_BYTES):",
        "for at in ():",
    ),
    Planted(
        "recovery does not rewrite the metadata log after a failed flush",
        PREPARE,
        store_recovery,
        "_rewrite",
        "for at in range(start, end, READ_BYTES):",
        "for at in ():",
    ),
    Planted(
        "aborted records are not filtered",
        "two-at-once",
        commit_protocol.LocalRanges,
        "decided",
        "partition.transactions.add_aborted(transaction.producer_id, first, last)",
        "pass",
    ),
    Planted(
        "recovery forgets the ranges that it aborted",
        "two-at-once",
        recovery.TransactionRecovery,
        "_finish",
        "partition.transactions.add_aborted(transaction.producer_id, first, last)",
        "pass",
    ),
    Planted(
        "resolution covers offsets that are not durable",
        "settlement-passes",
        resolution.Resolution,
        "run",
        "partition.last_stable_offset",
        "partition.end_offset",
    ),
    Planted(
        "resolution forgets the aborted ranges",
        "settlement",
        resolution.Resolution,
        "run",
        "ops = aborted + moved + collected",
        "ops = moved + collected",
    ),
    Planted(
        "a multi-producer commit does not wait for its write",
        "group",
        transactions.MultiProducerTransactions,
        "_finish_commit",
        "self._store.when_durable(lsn, durable)",
        "self._store.when_written(durable)",
    ),
    Planted(
        "excluded members are not aborted",
        "group",
        transactions.MultiProducerTransactions,
        "_finish_commit",
        "self._losers.discard(group, list(group.members.values()))",
        "self._free(group)",
    ),
    Planted(
        "recovery commits the excluded members of a multi-producer transaction",
        "group",
        recovery.TransactionRecovery,
        "_decide_member",
        " and group.is_winner(transaction)",
        "",
    ),
    Planted(
        "a child's flush does not wait for its parent's",
        "retired-parent",
        FlushRound,
        "start",
        "for predecessor in predecessors:",
        "for predecessor in ():",
    ),
]
