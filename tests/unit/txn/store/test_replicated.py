"""Tests one node's replicated store against a fake Raft group that commits when the test says so."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from tests.unit.txn.store.node import Leader, Node
from txn.store import (
    ABSENT,
    Change,
    Conflict,
    Delete,
    Diverged,
    Entry,
    Event,
    NotLeading,
    Options,
    OutcomeUnknown,
    Put,
    Record,
    Snapshot,
    StoreFailed,
    TryAgain,
)
from txn.store.core.ops import RESERVED
from txn.store.replicated import Image

OK = type(None)


def payload(puts: list[Any], deletes: list[str] | None = None) -> bytes:
    packed: bytes = msgpack.packb([RESERVED, puts, deletes or []])
    return packed


def test_leader_applies_at_once_and_reports_committed_batches_as_durable() -> None:
    node = Node()
    store = node.lead()
    first = store.apply([Put("/a", 1, ABSENT), Put("/q/1", 2)])
    second = store.apply([Put("/a", 2, first.lsn)])
    assert (first.lsn, second.lsn) == (2, 3)
    with pytest.raises(Conflict):
        store.apply([Delete("/a", first.lsn)])
    for lsn in (second.lsn, first.lsn):
        store.when_durable(lsn, node.tell(str(lsn)))
    with pytest.raises(ValueError, match="has not been given"):
        store.when_durable(4, node.tell("never"))
    assert node.told() == []
    assert store.durable_lsn == 1
    node.commit(2)
    assert node.told() == [("2", OK)]
    node.commit(3)
    assert node.told() == [("3", OK)]
    assert store.durable_lsn == 3


def test_rejected_proposal_leaves_no_trace() -> None:
    node = Node()
    store = node.lead()
    store.apply([Put("/a", 1)])
    before = node.contents()
    node.refusal = TryAgain("not at this moment")
    with pytest.raises(TryAgain):
        store.apply([Put("/a", 2), Put("/q/1", 1)])
    node.refusal = None
    assert node.contents() == before
    assert store.apply([Put("/a", 2)]).lsn == 3


def test_deposed_leader_rolls_back_to_the_committed_state() -> None:
    node = Node()
    store = node.lead()
    store.apply([Put("/i/a", 1), Put("/i/b", 2), Put("/q/1", 0)])
    node.commit(2)
    committed = node.contents()
    store.apply([Delete("/i/a"), Put("/i/b", 3), Put("/i/c", 4), Put("/q/1", 1)])
    store.apply([Put("/i/a", 9), Delete("/i/b"), Delete("/q/1")])
    assert node.contents() != committed
    node.replicated.follow(7)
    assert node.contents() == committed
    with pytest.raises(NotLeading, match="node 7 leads"):
        store.apply([Put("/a", 1)])
    again = node.lead()
    assert again.lsn == 2


def test_waiters_of_a_deposed_leader_get_an_unknown_outcome() -> None:
    node = Node()
    store = node.lead()
    for value in range(4):
        lsn = store.apply([Put("/a", value)]).lsn
        store.when_durable(lsn, node.tell(str(lsn)))
    node.commit(2)
    node.replicated.follow(None)
    assert node.outcomes == [], "the store's owner is stopped first"
    expected = [("2", OK), ("3", OutcomeUnknown), ("4", OutcomeUnknown), ("5", OutcomeUnknown)]
    assert node.told() == expected
    assert isinstance(store.failure, NotLeading)
    assert issubclass(OutcomeUnknown, StoreFailed)


def test_lsn_of_an_old_term_is_not_confused_with_a_new_batch() -> None:
    node = Node()
    old = node.lead()
    old.apply([Put("/a", 1)])
    lsn = old.apply([Put("/a", 2)]).lsn
    node.commit(2)
    node.replicated.follow(None)
    for entry in (3, 4):
        node.replicated.committed(entry, payload(["/b", entry]), own=False)
    assert node.view.durable_lsn == 4
    old.when_durable(2, node.tell("committed"))
    old.when_durable(lsn, node.tell("unknown"))
    assert sorted(node.told()) == [("committed", OK), ("unknown", OutcomeUnknown)]
    assert old.durable_lsn == 2


def test_entry_of_a_new_leader_first_rolls_back_uncommitted_batches() -> None:
    node = Node()
    store = node.lead()
    store.apply([Put("/a", "mine")])
    node.replicated.committed(2, payload(["/a", "theirs"]), own=False)
    assert node.contents() == {"/a": ("theirs", 2)}


def test_follower_applies_committed_batches_across_lsn_gaps() -> None:
    node = Node()
    node.replicated.follow(3)
    node.view.when_durable(6, node.tell("at 6"))
    with pytest.raises(NotLeading) as refused:
        node.view.apply([Put("/a", 1)])
    assert refused.value.leader == 3
    node.replicated.passed(1, own=False)
    node.replicated.committed(2, payload(["/a", 1, "/i/x", 5]), own=False)
    node.replicated.passed(5, own=False)
    assert node.told() == []
    node.replicated.committed(6, payload(["/i/x", 6], ["/a"]), own=False)
    assert node.told() == [("at 6", OK)]
    assert node.contents() == {"/i/x": (6, 6)}
    node.replicated.committed(6, payload(["/no", 1]), own=False)
    assert node.contents() == {"/i/x": (6, 6)}, "applied entries are skipped"


@pytest.mark.parametrize(
    "bad",
    [payload([], ["/absent"]), payload(["/a"]), b"\xc1", b"\x01", payload(["/", 1], ["/gone"])],
)
def test_a_batch_that_does_not_fit_is_refused_with_nothing_applied(bad: bytes) -> None:
    node = Node()
    node.replicated.committed(1, payload(["/i/n", 1]), own=False)
    before = node.contents()
    with pytest.raises(Diverged):
        node.replicated.committed(2, bad, own=False)
    assert node.contents() == before
    assert node.replicated.applied_lsn == 1


def test_watches_report_committed_changes_on_the_leader_too() -> None:
    node = Node()
    store = node.lead()
    store.apply([Put("/i/a", 1), Put("/k", 1)])
    node.commit(2)
    store.apply([Put("/i/a", 5), Delete("/k"), Put("/i/b", 2)])
    calls: dict[str, list[Event]] = {}
    for name, prefix in {"p": "", "k": "/k"}.items():
        store.watch(calls.setdefault(name, []).extend, prefix=prefix)
    node.scheduler.run_ready()
    a, k = Record(1, 2), Record(1, 2)
    assert calls["p"] == [Snapshot(2, (Entry("/i/a", a), Entry("/k", k)))]
    assert calls["k"] == [Snapshot(2, (Entry("/k", k),))]
    node.commit(3)
    store.apply([Put("/k", "never")])
    node.replicated.follow(None)
    node.scheduler.run_ready()
    assert calls["k"][1:] == [Change(3, "/k", k, None)]
    assert len(calls["p"]) == 4


def test_watches_get_a_new_snapshot_after_a_restore() -> None:
    node = Node()
    calls: list[Event] = []
    node.view.watch(calls.extend, prefix="/a")
    node.replicated.committed(1, payload(["/a", 1, "/i/x", 1]), own=False)
    node.view.when_durable(8, node.tell("8"))
    image = Image(records={"/a2": Record(7, 9), "/i/y": Record(3, 4)}, lsn=9)
    node.replicated.restore(image)
    node.replicated.committed(10, payload(["/a3", 1], ["/a2"]), own=False)
    node.replicated.restore(Image(lsn=5))
    assert node.told() == [("8", OK)]
    assert calls[1:] == [
        Change(1, "/a", None, Record(1, 1)),
        Snapshot(9, (Entry("/a2", Record(7, 9)),)),
        Change(10, "/a3", None, Record(1, 10)),
        Change(10, "/a2", Record(7, 9), None),
    ]
    assert node.view.get("/i/y").value == 3
    assert node.replicated.applied_lsn == 10


def test_a_snapshot_and_the_batches_between_its_parts_give_the_store() -> None:
    node = Leader()
    for number in range(20):
        node.apply(Put(f"/{number:02d}", number))
    image = Image()
    for number, part in enumerate(node.replicated.snapshot_parts()):
        image.add_snapshot_part(part)
        ops = Put(f"/{number * 3 % 20:02d}", "new"), Delete(f"/{number * 7 % 20:02d}"), Put(f"/!{number}", 1)
        lsn = node.apply(*ops).lsn
        image.add_batch(lsn, node.log[lsn])
    assert image.records == dict(node.store.scan(""))


@pytest.mark.parametrize("options", [Options(snapshot_step_records=3), Options(snapshot_step_bytes=250)])
def test_a_snapshot_part_is_bounded(options: Options) -> None:
    node = Leader(None, options)
    node.apply(*(Put(f"/{number}", "x" * 100) for number in range(10)))
    assert [len(msgpack.unpackb(part)) for part in node.replicated.snapshot_parts()] == [3, 3, 3, 1]


def test_node_failure_fails_its_stores() -> None:
    node = Node()
    store = node.lead()
    lsn = store.apply([Put("/a", 1)]).lsn
    store.when_durable(lsn, node.tell("durable"))
    node.view.when_durable(99, node.tell("99"))
    node.replicated.fail(StoreFailed("the disk is gone"))
    assert sorted(node.told()) == [("99", StoreFailed), ("durable", OutcomeUnknown)]
    with pytest.raises(StoreFailed, match="the disk is gone"):
        node.view.apply([Put("/a", 1)])
    node.view.when_durable(99, node.tell("later"))
    assert node.told() == [("later", StoreFailed)]
    assert node.contents() == {}
