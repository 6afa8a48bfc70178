"""The log of a coordinator shard: what survives a crash, how it is trimmed, and how a new leader loads it.

The tests write records of their own to the shards' stores, so that they know every state that a store has had.
"""

from __future__ import annotations

import contextlib
import itertools
import random
from unittest.mock import patch

import pytest

from broker.coordinator import range_term, shard_log, trimming
from broker.coordinator.journal import RangeJournal
from broker.metadata.records import directory
from raftish.core.raft import NotNow
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.simulation.cluster.harness.sim_recovery import go_on_alone
from tests.simulation.cluster.mutants import shard_mutants
from tests.support.campaigns import campaign_size
from tests.support.sim.disk import PowerCut
from tests.support.sim.internals import header_count, replayed
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic
from txn.coordinator.coordinator import Coordinator
from txn.store import Delete, OutcomeUnknown, Put, StoreFailed
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import parse_header
from wire.records.encoding import Record, build_batch

PREFIX = "/test/"
KEY = "x"
SEGMENT_BYTES = 4 << 10
SEEDS = range(campaign_size("SEALOG_SHARD_SEEDS", 3, soak=100))


def content(store):
    return {key: record.value for key, record in store.scan(PREFIX)}


class History:
    """Writes random batches to a store.

    Attributes:
        states: The store's content after each batch.
        replicated, durable: The last state that was acknowledged at each level.
    """

    def __init__(self, seed, keys=12):
        self.rng = random.Random(seed)
        self.keys = [f"{PREFIX}{number}" for number in range(keys)]
        self.states = [{}]
        self.replicated = self.durable = 0

    def write(self, store):
        state, number = dict(self.states[-1]), len(self.states)
        first, second, third = self.rng.sample(self.keys, 3)
        state |= dict.fromkeys((first, second), f"{number:0100}")
        state.pop(third, None)
        lsn = store.apply(
            [Put(first, state[first]), Put(second, state[second]), Delete(third)], lazily=True
        ).lsn
        self.states.append(state)

        def reached(level):
            return lambda error: error or setattr(self, level, max(number, getattr(self, level)))

        level = self.rng.choice(("lazy", "replicated", "durable"))
        if level == "replicated":
            store.when_replicated(reached(level))
        elif level == "durable":
            store.when_durable(lsn, reached(level))

    def loaded(self, store, *, has_lost_power):
        """Check that a new leader has a state at least as late as the acknowledged one, and go on from there."""
        least = self.durable if has_lost_power else max(self.durable, self.replicated)
        found = content(store)
        assert found in self.states[least:], "the store has lost or torn a batch"
        self.states = self.states[: self.states.index(found, least) + 1]
        self.durable = self.replicated = len(self.states) - 1


def commit(scheduler, store, *ops):
    results = []
    store.when_durable(store.apply(ops).lsn, results.append)
    scheduler.run_until(lambda: results)
    assert results == [None]


def shard_replica(member, key=KEY):
    return member.replica_manager.replica_of(member.topics.shard_groups[member.shards.number_of(key)])


@pytest.mark.parametrize("size", [0, 1, 63, 64, 10_000, 2_000_000])
def test_a_record_is_an_ordinary_record_batch(size):
    header, encoded = shard_log.encode(7, 9, [b"a" * size, b"b"], 1234)
    assert header == parse_header(encoded)
    key = (7).to_bytes(8) + (9).to_bytes(8)
    value = b"\xdd\0\0\0\2" + b"a" * size + b"b"
    assert encoded == build_batch([Record(key, value, timestamp=1234)])
    assert shard_log.decode(encoded) == ((7, 9), value)


# A single broker.


def crash_at_every_step(how, stride=1):
    """Write through several rounds of trimming, and crash at each change of the disk in turn."""
    for step in itertools.count(1, stride):
        world = SimNode(seed=step, coordinator_shards=3, coordinator_segment_bytes=SEGMENT_BYTES)
        commit(world.scheduler, world.store_of("idle"), Put(PREFIX, "kept"))
        store, history = world.store_of(KEY), History(1)
        assert store is not world.store_of("idle")
        world.disk.stop_after(step)
        with contextlib.suppress(PowerCut), patch.object(trimming, "STEP_RECORDS", 3):
            for _ in range(36):
                history.write(store)
                world.scheduler.advance(1.5)
        if world.disk.is_alive:
            assert shard_replica(world.member).first_index > 1, "no segment was dropped"
            return
        getattr(world, how)()
        history.loaded(world.store_of(KEY), has_lost_power=how == "cut_power")
        assert content(world.store_of("idle")) == {PREFIX: "kept"}


@pytest.mark.parametrize("how", ["kill", "cut_power"])
def test_a_crash_at_any_step_keeps_every_acknowledged_batch(how):
    crash_at_every_step(how)


def test_planted_fault_in_trimming_is_detected():
    with (
        shard_mutants.moves_the_log_start_before_the_copy_is_complete(),
        pytest.raises(AssertionError, match="lost"),
    ):
        crash_at_every_step("kill", stride=3)


def test_the_log_stays_as_small_as_the_live_state_and_an_idle_one_does_not_grow():
    world = SimNode(coordinator_segment_bytes=SEGMENT_BYTES)
    idle = [f"idle-{number}" for number in range(100)]
    for key in idle:
        commit(world.scheduler, world.store_of(key), Put(PREFIX + key, key))
    store, history, most = world.store_of(KEY), History(2), 0
    history.states = [content(store)]
    for _ in range(1500):
        history.write(store)
        world.scheduler.advance(2)
        most = max(most, len(shard_replica(world.member).segments))
    replica = shard_replica(world.member)
    assert replica.active.segment_id - replica.segments[0].segment_id < most <= 12
    assert replica.active.segment_id % (1 << 32) > 100
    world.scheduler.advance(1000)
    end = replica.last_index
    world.scheduler.advance(10_000)
    assert replica.last_index == end
    assert sum(name.endswith(".seg") for name in world.disk.list(world.coordinator_log)) == len(
        replica.segments
    )
    world.restart()
    assert content(world.store_of(KEY)) == history.states[-1]
    assert all(world.store_of(key).get(PREFIX + key).value == key for key in idle)


def test_trimming_does_not_wait_for_records_that_have_left_the_page_cache():
    world = SimNode(coordinator_segment_bytes=SEGMENT_BYTES)
    for number in range(20):
        commit(world.scheduler, world.store_of(f"idle-{number}"), Put(PREFIX, number))
    store, history = world.store_of(KEY), History(2)
    history.states = [content(store)]
    replica = shard_replica(world.member)
    first = replica.segments[0].segment_id
    world.disk.waits.clear()
    for _ in range(200):
        history.write(store)
        world.disk.evict(world.coordinator_log)
        world.scheduler.advance(2)
    world.scheduler.advance(1000)
    assert [path for what, path in world.disk.waits if what == "read" and path.endswith(".seg")] == []
    assert replica.segments[0].segment_id > first


def test_a_clean_stop_keeps_batches_that_nobody_waited_for():
    world = SimNode()
    world.store_of(KEY).apply([Put(PREFIX, 1)], lazily=True)
    world.restart()
    assert content(world.store_of(KEY)) == {PREFIX: 1}


def test_only_used_shards_are_loaded_and_one_step_reads_little():
    world = SimNode()
    for number in range(40):
        commit(world.scheduler, world.store_of(KEY), Put(f"{PREFIX}{number}", bytes(30_000)))
    turns, decode = [], shard_log.decode
    with patch.object(
        shard_log, "decode", lambda batch: turns.append(world.scheduler.turns) or decode(batch)
    ):
        world.kill()
    assert {shard.number for shard in world.member.shards} == {0, world.member.shards.number_of(KEY)}
    assert len(content(world.store_of(KEY))) == 40
    assert max(map(turns.count, turns)) <= 3


def test_replicating_starts_no_flush_and_the_shards_of_a_range_share_one():
    world = SimNode()
    stores = [world.store_of(key) for key in "abcd"]
    world.scheduler.advance(500)
    results = []
    with patch.object(world.disk, "start_flush", wraps=world.disk.start_flush) as flush:
        for store in stores:
            store.apply([Put(PREFIX, 1)], lazily=True)
            store.when_replicated(results.append)
        world.scheduler.advance(50)
        assert (results, flush.call_count) == ([None] * 4, 0)
        for store in stores:
            store.when_durable(store.apply([Put(PREFIX, 2)]).lsn, results.append)
        world.scheduler.advance(50)
        assert (results, flush.call_count) == ([None] * 8, 1)


def test_a_shard_may_use_the_disk_reserve_and_waits_while_even_that_is_gone():
    world = SimNode()
    store, results = world.store_of(KEY), []
    with patch.object(world.disk, "space", return_value=(1 << 40, 1 << 20)):
        commit(world.scheduler, store, Put(PREFIX, bytes(200_000)))
    world.disk.fail("allocate", world.coordinator_log, error=28, times=1_000_000)
    store.when_durable(store.apply([Put(PREFIX, bytes(1_000_000))]).lsn, results.append)
    world.scheduler.advance(100)
    assert (results, world.shard_of(KEY).is_active_leader) == ([], False)
    world.disk.stop_failing()
    world.scheduler.advance(100)
    assert (results, world.shard_of(KEY).is_active_leader) == ([None], True)


@pytest.mark.parametrize("v2", [False, True])
def test_a_join_that_finds_the_journal_stalled_is_repeated_by_the_participant(v2):
    world = SimNode()
    create_topic(world.client(), "t", 1)
    producer = Producer(world.client(), KEY, v2=v2)
    assert producer.init() is ErrorCode.none
    receive, refusals = Coordinator.receive, [True, True]

    def receive_while_stalled(*args):
        with patch.object(RangeJournal, "is_stalled", refusals and refusals.pop()):
            receive(*args)

    with patch.object(Coordinator, "receive", receive_while_stalled):
        assert producer.send("t", {0: [b"v"]}) == {0: ErrorCode.none}
    assert not refusals
    world.kill()
    producer.client = world.client()
    assert producer.end() is ErrorCode.none


def test_a_load_that_takes_several_records_continues_when_the_disk_has_space_again():
    world = SimNode()
    create_topic(world.client(), "t", 1)
    for number in range(40):
        producer = Producer(world.client(), f"{KEY}#{number:03000d}")
        assert producer.init() is ErrorCode.none
        assert producer.send("t", {0: [b"v"]}) == {0: ErrorCode.none}
    world.scheduler.advance(1_000)
    start = range_term.RangeTerm._start

    async def start_on_a_full_disk(term, *args):
        full = patch.object(term.replica, "append", side_effect=KafkaError(ErrorCode.kafka_storage_error))
        full.start()
        world.scheduler.call_later(100, full.stop)
        await start(term, *args)

    with patch.object(range_term.RangeTerm, "_start", start_on_a_full_disk):
        world.cut_power()
    world.scheduler.advance(1_000)
    assert header_count(world) == len(replayed(world).transactions) == 0


# A cluster.


def cluster_of_three(seed=1, **config):
    cluster = SimRanges(seed, coordinator_shards=3, coordinator_segment_bytes=SEGMENT_BYTES, **config)
    cluster.coordinator_of(KEY)
    cluster.whole()
    return cluster


@pytest.mark.parametrize("seed", SEEDS)
def test_every_replicated_batch_survives_transfers_and_the_failure_of_one_node(seed):
    cluster, history = cluster_of_three(seed), History(seed)
    rng = cluster.rng
    for _ in range(12):
        member = cluster.coordinator_of(KEY)
        shard = cluster.shard_of(KEY)
        history.loaded(shard.store, has_lost_power=False)
        fault = rng.choice(("transfer", "power", "isolate"))
        others = [node for node in cluster.names if node != member.node_id]
        for step in range(steps := rng.randrange(10, 50)):
            if fault == "transfer" and step == steps - 5:
                member.leaderships.transfer_leadership(cluster.shard_group(KEY), rng.choice(others))
            with contextlib.suppress(StoreFailed):
                history.write(shard.store)
            cluster.advance(rng.choice((0, 1, 3)))
        if fault == "power":
            cluster.cut_power(member.node_id)
        elif fault == "isolate":
            cluster.isolate(member.node_id)
        cluster.run_until(lambda shard=shard, fault=fault: fault == "power" or shard.scheduler.is_over)
        cluster.coordinator_of(KEY)
        cluster.heal()
        cluster.whole()
        cluster.advance(100)
    assert all(len(shard_replica(one).segments) <= 6 for one in cluster.members.values())
    assert all(shard_replica(one).first_index > 1 for one in cluster.members.values())


def test_a_node_that_has_missed_trimmed_segments_can_coordinate_again():
    cluster, history = cluster_of_three(), History(1)
    store = cluster.shard_of(KEY).store
    away = next(node for node in cluster.names if node != cluster.coordinator_of(KEY).node_id)
    last_index = shard_replica(cluster.members[away]).last_index
    cluster.cut_power(away)
    for _ in range(100):
        history.write(store)
        cluster.advance(3)
    cluster.advance(500)
    assert shard_replica(cluster.coordinator_of(KEY)).first_index > last_index + 1
    cluster.heal()
    cluster.whole()
    cluster.disks[away].evict(directory(cluster.shard_group(KEY)))
    cluster.move_coordinator(KEY, away)
    assert content(cluster.shard_of(KEY).store) == history.states[-1]


def test_a_follower_keeps_its_segments_until_it_has_flushed_their_copy():
    """Otherwise an unsafe recovery from that follower would find neither."""
    cluster = cluster_of_three()
    store = cluster.shard_of(KEY).store
    slow = next(node for node in cluster.names if node != cluster.coordinator_of(KEY).node_id)
    replica = shard_replica(cluster.members[slow])
    state = {f"{PREFIX}{number}": bytes(100) for number in range(100)}
    disk, journal = cluster.disks[slow], cluster.shard_of(KEY).coordinator.journal
    disk.flush_delay_ms = lambda path: 15 if path.endswith(".seg") else 0.1
    with patch.object(trimming, "STEP_RECORDS", 2):
        commit(cluster.scheduler, store, *(Put(key, value) for key, value in state.items()))
        cluster.run_until(lambda: journal.log_start)
    # From the end of the copy on, the follower can only finish the sealing of earlier segments.
    flushed = {one.path for one in replica.segments[:-1] if one.durable_end == one.end}
    disk.flush_delay_ms = lambda path: 1e9 if path.endswith(".seg") and path not in flushed else 15
    for number in range(20):
        commit(cluster.scheduler, store, Put("/later", number))
    cluster.advance(200)
    cluster.cut_power(slow)
    cluster.disks[slow] = cluster.disks[slow].crash(0, keep="none")
    cluster.disks[slow].flush_delay_ms = 1
    go_on_alone(cluster, slow)
    assert content(cluster.shard_of(KEY).store) == state


def replicated_batch_after_a_failover():
    cluster, results = cluster_of_three(), []
    store = cluster.shard_of(KEY).store
    store.apply([Put(PREFIX, 1)], lazily=True)
    store.when_replicated(results.append)
    cluster.run_until(lambda: results)
    cluster.cut_power(cluster.coordinator_of(KEY).node_id)
    for disk in cluster.disks.values():
        disk.flush_delay_ms = 20
    return content(cluster.shard_of(KEY).store)


def test_a_new_leader_loads_what_was_replicated_but_not_committed():
    assert replicated_batch_after_a_failover() == {PREFIX: 1}
    with shard_mutants.loads_before_it_has_committed():
        assert replicated_batch_after_a_failover() == {}


def after_a_refused_proposal():
    """Return what the waiters of a refused batch and of the next one are told, and what a later leader loads."""
    cluster, results = cluster_of_three(), []
    member, shard = cluster.coordinator_of(KEY), cluster.shard_of(KEY)
    with patch.object(
        member.host.groups[cluster.shard_group(KEY)], "propose_written", side_effect=NotNow("full")
    ):
        shard.store.apply([Put(PREFIX + "refused", 1)], lazily=True)
        shard.coordinator.journal.step()
        cluster.advance(1)
    shard.store.when_durable(shard.store.apply([Put(PREFIX + "next", 1)]).lsn, results.append)
    cluster.run_until(lambda: results)
    cluster.move_coordinator(KEY, next(node for node in cluster.names if node != member.node_id))
    assert cluster.shard_of(KEY).term > shard.term
    return results[0], content(cluster.shard_of(KEY).store)


def test_no_batch_follows_one_that_raft_has_refused():
    error, found = after_a_refused_proposal()
    assert (type(error), found) == (OutcomeUnknown, {})
    with shard_mutants.appends_after_a_lost_record():
        assert after_a_refused_proposal() == (None, {PREFIX + "next": 1})


def confirmation(cluster, member):
    results = []
    member.shards.begin_confirmation(member.shards.number_of(KEY))(results.append)
    cluster.run_until(lambda: results)
    return results[0]


def confirmation_when_cut_off():
    cluster = cluster_of_three()
    member = cluster.coordinator_of(KEY)
    assert confirmation(cluster, member) is None
    cluster.isolate(member.node_id)
    return confirmation(cluster, member)


def test_a_leader_that_is_cut_off_confirms_nothing():
    assert isinstance(confirmation_when_cut_off(), StoreFailed)
    with shard_mutants.answers_without_confirming_its_leadership():
        assert confirmation_when_cut_off() is None


def confirmation_during_a_split():
    cluster = cluster_of_three()
    member = cluster.coordinator_of(KEY)
    for disk in cluster.disks.values():
        disk.flush_delay_ms = 50
    assert shard_replica(member).retire()
    return confirmation(cluster, member)


def test_a_range_whose_log_has_ended_confirms_nothing():
    assert isinstance(confirmation_during_a_split(), StoreFailed)
    with shard_mutants.confirms_a_range_that_was_split():
        assert confirmation_during_a_split() is None
