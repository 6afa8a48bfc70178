"""A sink's last outcome expires after `sink_expiration_ms`, unless the sink has an undecided batch."""

from __future__ import annotations

import pytest

from broker.config.broker_config import Limits
from tests.support.sim.internals import stored
from tests.support.sim.producer import Producer, read_all
from tests.unit.broker.api.transactions.test_multi_producer import World
from txn import keys
from txn.multi_producer import transactions
from txn.store import Put
from wire.admin.multi_producer import Commit
from wire.errors import ErrorCode

EXPIRATION_MS = 100_000
INTERVAL_MS = 10_000


def make_world(sinks: int = 1_000) -> World:
    return World(
        limits=Limits(sinks=sinks),
        sink_expiration_ms=EXPIRATION_MS,
        transaction_remove_expired_transaction_cleanup_interval_ms=INTERVAL_MS,
    )


def is_known(world: World, sink: str = "s") -> bool:
    return world.store_of(sink).get(keys.sink(sink)) is not None


@pytest.mark.parametrize("ending", ["", "kill", "restart", "cut_power"])
def test_idle_sink_expires(ending: str) -> None:
    world = make_world()
    for batch in (1, 2):
        _, member = world.writer("p", 0, b"%d" % batch, batch=batch)
        assert world.commit(member, batch=batch).error == 0
        world.scheduler.advance(EXPIRATION_MS - 2 * INTERVAL_MS)
        assert is_known(world), "each commit restarts the expiry time"
    if ending:
        getattr(world, ending)()
    world.scheduler.advance(INTERVAL_MS)
    assert is_known(world)
    world.scheduler.advance(3 * INTERVAL_MS)
    assert not is_known(world)
    world.kill()
    assert not is_known(world)
    assert read_all(world.client(), "t")[0] == [b"1", b"2"]
    _, member = world.writer("q", 0, b"anew", batch=1)
    assert world.commit(member, batch=1).error == 0


def test_new_sinks_are_refused_at_the_limit_until_others_expire() -> None:
    world = make_world(sinks=2)

    def commit(sink: str, batch: int = 1) -> ErrorCode:
        return world.ask(Commit(sink=sink, batch=batch, members=())).error_code

    assert [commit("a"), commit("b"), commit("a", 2)] == [ErrorCode.none] * 3
    assert commit("c") is ErrorCode.policy_violation
    world.scheduler.advance(EXPIRATION_MS + 2 * INTERVAL_MS)
    assert commit("c") is ErrorCode.none


def test_sink_with_an_undecided_batch_does_not_expire() -> None:
    world = make_world()
    _, first = world.writer("p", 0, b"1", batch=1)
    assert world.commit(first, batch=1).error == 0
    world.scheduler.advance(EXPIRATION_MS - INTERVAL_MS // 2)
    _, second = world.writer("p", 0, b"2", batch=2)
    world.scheduler.advance(2 * INTERVAL_MS)
    assert is_known(world)
    assert world.commit(second, batch=2).error == 0
    world.scheduler.advance(EXPIRATION_MS - INTERVAL_MS)
    assert is_known(world)


def test_many_sinks_expire_in_bounded_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "SINKS_PER_STEP", 10)
    world = make_world()
    now_ms = world.scheduler.now_ms()
    done = {"batch": 1, "attempt": "a", "members": 1, "done_ms": now_ms}
    Producer(world.client(), "a").init()  # the sinks below share its shard
    world.store_of("a").apply([Put(keys.sink(f"a#/sink {n}"), done) for n in range(95)])
    world.store_of("a").apply([Put(keys.sink("a#young"), done | {"done_ms": now_ms + EXPIRATION_MS})])
    world.scheduler.advance(EXPIRATION_MS + 2 * INTERVAL_MS)
    assert list(stored(world, keys.SINKS)) == [keys.sink("a#young")]
