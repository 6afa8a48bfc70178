"""Share groups without transactional acknowledgements. tests/system/compare/ has their error codes beside Kafka's."""

from __future__ import annotations

import pytest

from broker.config import group_settings as settings
from broker.config.broker_config import Limits
from tests.simulation.queues.scene import LOCK_MS, OK, Consumer, Scene, Worker
from tests.simulation.tiered.world import TieredWorld
from tests.support.raw.share import ACCEPT, GAP, REJECT, RELEASE, RENEW
from tests.support.sim import admin, layout
from tests.support.sim.deployment import Deployment
from txn import keys
from txn.ledger import Resource
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.encoding import Record, build_batch


def test_members_share_a_partition_and_acknowledgements_survive_a_power_cut(scene: Scene) -> None:
    scene.put(3, 2, 1)
    a, b = Consumer(scene), Consumer(scene, "b")
    assert a.fetch(2) == {0: 1, 1: 1, 2: 1}, "a whole batch"
    assert b.fetch(1, share_acquire_mode=1) == {3: 1}
    assert b.acknowledge({0: ACCEPT, 3: ACCEPT}) is ErrorCode.invalid_record_state
    assert a.acknowledge({0: ACCEPT, 1: RELEASE, 2: REJECT}) is OK
    scene.brokers.restart()
    assert scene.progress() == (1, 4)
    assert Consumer(scene).fetch() == {1: 2, 3: 2, 4: 1, 5: 1}


def test_a_lock_expires_unless_it_is_renewed(scene: Scene) -> None:
    scene.put(2)
    a, b = Consumer(scene), Consumer(scene, "b")
    a.fetch()
    scene.advance(LOCK_MS - 1_000)
    assert a.acknowledge({1: RENEW}, is_renew_ack=True) is OK
    assert b.fetch(max_wait=2_000) == {0: 2}
    assert a.acknowledge({0: ACCEPT}) is ErrorCode.invalid_record_state
    scene.configure({settings.RENEW_ENABLE: "false"})
    assert a.acknowledge({1: RENEW}, is_renew_ack=True) is ErrorCode.invalid_record_state
    assert a.acknowledge({1: ACCEPT}) is OK


def test_a_waiting_fetch_is_woken_by_a_write_a_release_and_a_lost_connection(scene: Scene) -> None:
    a, b, c = (Consumer(scene, name) for name in "abc")
    events = (a, lambda: scene.put(1)), (b, lambda: a.acknowledge({0: RELEASE})), (c, b.client.session.lost)
    for attempt, (waiting, event) in enumerate(events, 1):
        number = waiting.start_fetch(max_wait=60_000)
        scene.advance(100)
        began_ms = scene.brokers.scheduler.now_ms()
        event()
        assert waiting.received(number) == [(0, attempt, b"job 0")]
        assert scene.brokers.scheduler.now_ms() - began_ms < 200


def test_a_fetch_waits_for_min_bytes_without_locking_records(scene: Scene) -> None:
    a, b, clock = Consumer(scene), Consumer(scene, "b"), scene.brokers.scheduler.now_ms
    scene.put(1)
    number = a.start_fetch(max_wait=60_000, min_bytes=500)
    scene.advance(100)
    began_ms = clock()
    assert b.fetch(max_wait=1_200, min_bytes=500) == {0: 1}
    assert 1_200 <= clock() - began_ms < 1_400
    scene.put(30)  # 441 bytes: the record of the other member no longer counts.
    scene.advance(100)
    began_ms = clock()
    scene.put(1)
    assert [one.offset for one in a.received(number)] == list(range(1, 32))
    assert clock() - began_ms < 200


def test_a_record_that_fails_every_delivery_is_archived_without_its_neighbours(single: Scene) -> None:
    single.put(20)
    consumer, accepted, attempts = Consumer(single), [], []
    while acquired := consumer.fetch():
        assert consumer.acknowledge(dict.fromkeys(acquired, RELEASE if 7 in acquired else ACCEPT)) is OK
        attempts += [acquired[7]] if 7 in acquired else []
        accepted += [] if 7 in acquired else acquired
    assert attempts == [1, 2, 3, 4, 5]
    assert sorted([*accepted, 7]) == list(range(20))
    assert single.progress() == (20, 0)


def test_only_unfinished_records_count_towards_the_lock_limit(single: Scene) -> None:
    single.configure({settings.MAX_RECORD_LOCKS: 100})
    single.put(150)
    consumer = Consumer(single)
    assert len(consumer.fetch()) == 100
    assert consumer.fetch() == {}
    assert consumer.acknowledge({50: ACCEPT}) is OK
    assert consumer.fetch() == {100: 1}


@pytest.mark.parametrize(("start", "first"), [("earliest", 0), ("by_duration:PT10S", 1), ("latest", 2)])
def test_the_start_is_chosen_once(single: Scene, start: str, first: int) -> None:
    single.configure({settings.AUTO_OFFSET_RESET: start})
    single.put(1)
    single.advance(20_000)
    single.put(1)
    Consumer(single).fetch(max_wait=0)
    single.brokers.single.cut_power(keep="none")
    single.put(1)
    assert list(Consumer(single).fetch()) == list(range(first, 3))


@pytest.mark.parametrize(
    ("level", "offsets"), [("read_committed", [3]), ("read_uncommitted", [1, 2, 3, 4, 5])]
)
def test_the_start_passes_deleted_and_aborted_records(scene: Scene, level: str, offsets: list[int]) -> None:
    scene.configure({settings.ISOLATION_LEVEL: level})
    assert scene.reset(0) is OK
    scene.put(1)
    worker = Worker(scene)
    for values, commit in ((b"a", b"b"), False), ((b"c",), True), ((b"d",), False):
        worker.write(*values, partition=0)
        assert worker.end(commit=commit) is OK
    worker.write(b"open", partition=0)
    assert admin.delete_records(scene.brokers.leader(), "t", {0: 1}) == {0: (OK, 1)}
    scene.advance(200)
    consumer = Consumer(scene)
    assert list(consumer.fetch()) == offsets
    assert consumer.acknowledge(dict.fromkeys(offsets, ACCEPT)) is OK
    assert scene.progress() == ((5, 1) if level == "read_committed" else (6, 0))


def drain(consumer: Consumer) -> list[bytes]:
    values = []
    while found := consumer.received(consumer.start_fetch(7, max_wait=2_000)):
        values += [one.value for one in found if one.value is not None]
        assert consumer.acknowledge({one.offset: GAP if one.value is None else ACCEPT for one in found}) is OK
    return values


def test_the_start_passes_compacted_offsets() -> None:
    world = TieredWorld(1)
    world.add_topic("t", cleanup_policy="compact", min_cleanable_dirty_ratio=0)
    scene = Scene(world)
    for pairs in (["a1", "b1"], ["a2"], ["a3"]):
        now_ms = world.scheduler.now_ms()
        world.produce(
            "t", build_batch(Record(one[0].encode(), one.encode(), timestamp=now_ms) for one in pairs)
        )
    layout.seal(world.single)
    world.until(lambda: scene.committed(partition=0) == [b"b1", b"a3"])
    assert drain(Consumer(scene)) == [b"b1", b"a3"]
    assert scene.progress() == (4, 0)


@pytest.mark.parametrize("size", [1, 3])
def test_records_come_from_tiered_storage(size: int) -> None:
    world = TieredWorld(size)
    world.create_tiered()
    world.append_mixture(3)
    world.offload()
    world.until(lambda: not world.is_on_disk(b"0/0:"))
    world.append_mixture(1)
    scene = Scene(world)
    scene.configure({settings.ISOLATION_LEVEL: "read_committed"})
    assert drain(Consumer(scene)) == scene.committed(partition=0)
    assert scene.progress()[1] == 0


def test_locks_and_sessions_survive_a_split_and_a_merge(single: Scene) -> None:
    world, consumer = single.brokers.single, Consumer(single)
    for offset, change in enumerate(
        (lambda: layout.start_split(world, 1), lambda: layout.start_merge(world, 0, 1))
    ):
        number = consumer.start_fetch(max_wait=2_000)
        change().done()
        single.put(1)
        assert [one.offset for one in consumer.received(number)] == [offset]
    assert consumer.acknowledge({0: ACCEPT, 1: ACCEPT}) is OK
    assert single.progress() == (2, 0)


def test_a_new_partition_leader_need_not_wait_for_the_old_locks() -> None:
    scene = Scene(Deployment(3))
    scene.configure({settings.LOCK_DURATION: 600_000})
    scene.put(1)
    assert Consumer(scene).fetch() == {0: 1}
    scene.brokers.cluster.cut_power(scene.brokers.leaders("t")[0])
    scene.advance(3_000)
    assert Consumer(scene, "b").fetch() == {0: 2}


def test_a_waiting_fetch_follows_the_shard() -> None:
    scene = Scene(Deployment(3))
    scene.put(1)
    Consumer(scene).fetch()
    other = Consumer(scene, "b")
    number = other.start_fetch(max_wait=60_000)
    scene.brokers.cluster.move_coordinator("q", (scene.brokers.leaders("t")[0] + 2) % 3)
    assert [one.offset for one in other.received(number)] == [0]


def test_only_an_empty_group_is_reset(scene: Scene) -> None:
    scene.put(3)
    consumer = Consumer(scene)
    assert consumer.acknowledge(dict.fromkeys(consumer.fetch(), ACCEPT)) is OK
    assert scene.reset(1) is ErrorCode.non_empty_group
    consumer.close()
    assert scene.reset(1) is OK
    scene.brokers.restart()
    assert Consumer(scene).fetch() == {1: 1, 2: 1}


@pytest.mark.parametrize("deleted", ["group", "offsets", "topic"])
def test_deletions_leave_no_state_and_no_charge(single: Scene, deleted: str) -> None:
    single.put(3)
    consumer = Consumer(single)
    consumer.fetch()
    consumer.close()
    store, ledger = single.brokers.single.store_of("q"), single.brokers.node(0).access.ledger
    assert store.count(keys.SHARE_PARTITIONS) == 1
    assert ledger.total(Resource.OFFSET_BYTES) > 0
    if deleted == "group":
        single.ask(ApiKey.DELETE_GROUPS, 2, groups_names=["q"])
    elif deleted == "offsets":
        single.ask(ApiKey.DELETE_SHARE_GROUP_OFFSETS, 0, group_id="q", topics=[{"topic_name": "t"}])
    else:
        admin.delete_topic(single.brokers.client(), "t")
    single.advance(2 * LOCK_MS)
    assert store.count(keys.SHARE_PARTITIONS) == 0
    assert ledger.total(Resource.OFFSET_BYTES) == ledger.total(Resource.GROUP_MEMORY_BYTES) == 0


def test_a_share_group_outlives_its_members_and_the_retention_of_offsets() -> None:
    scene = Scene(Deployment(1, offsets_retention_minutes=1, offsets_retention_check_interval_ms=10_000))
    scene.put(1)
    Consumer(scene).fetch()
    scene.advance(150_000)
    (group,) = scene.ask(ApiKey.LIST_GROUPS, 5).groups
    assert (group.group_type, group.group_state, scene.progress()) == ("share", "Empty", (0, 1))


def test_sessions_and_share_partitions_have_limits() -> None:
    scene = Scene(Deployment(1, limits=Limits(group_memory_bytes=20_000, offset_bytes=1_000)))
    assert scene.reset(0) is ErrorCode.policy_violation
    client = scene.brokers.leader()
    codes = {client.ask(ApiKey.SHARE_FETCH, 2, group_id="q", member_id=f"m{n}").error_code for n in range(20)}
    assert codes == {OK, ErrorCode.share_session_limit_reached}
    client.session.lost()
    assert scene.brokers.node(0).access.ledger.total(Resource.GROUP_MEMORY_BYTES) == 0


def test_an_idle_queue_has_no_timer_and_writes_nothing(single: Scene) -> None:
    single.put(1)
    consumer = Consumer(single)
    assert consumer.acknowledge(dict.fromkeys(consumer.fetch(), ACCEPT)) is OK
    shard = single.brokers.single.shard_of("q")
    lsn = shard.store.lsn
    assert consumer.fetch(max_wait=3 * LOCK_MS) == {}
    assert shard.store.lsn == lsn
    assert [queue.timer for queue in shard.queues.of("q").values()] == [None]


def test_a_repeated_request_between_nodes_does_not_release_the_next_delivery(
    single: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    single.put(1)
    consumer, queues, requests = Consumer(single), single.brokers.single.shard_of("q").queues, []
    acknowledge = queues.acknowledge
    monkeypatch.setattr(
        queues, "acknowledge", lambda request: requests.append(request) or acknowledge(request)
    )
    assert consumer.acknowledge(dict.fromkeys(consumer.fetch(), RELEASE)) is OK
    assert consumer.fetch() == {0: 2}
    acknowledge(*requests)
    assert Consumer(single, "b").fetch() == {}
