"""Acknowledgements in transactions: Q1 to Q7 of docs/internals/queues.md, "Rules"."""

from __future__ import annotations

import pytest

from broker.config.group_settings import (
    DEAD_LETTER_TOPIC,
    DELIVERY_COUNT_LIMIT,
    EXACTLY_ONCE,
    MAX_RECORD_LOCKS,
)
from raftish.tasks import sleep
from tests.simulation.backup.site import Site
from tests.simulation.queues.scene import LOCK_MS, OK, Consumer, Scene, Worker
from tests.support.raw.share import ACCEPT, REJECT, RELEASE
from tests.support.sim.deployment import Deployment
from tests.support.sim.transactions import Caller
from txn import keys
from wire.apis import ApiKey
from wire.errors import ErrorCode

CONFLICT = ErrorCode.illegal_generation
DURABLE_MS = 900_000
versions = pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])


def holding(scene: Scene, count: int = 4) -> Consumer:
    scene.put(count)
    consumer = Consumer(scene)
    assert len(consumer.fetch()) == count
    return consumer


@versions
def test_q1_a_conflict_prevents_the_commit(scene: Scene, v2: bool) -> None:
    consumer = holding(scene)
    assert consumer.acknowledge({3: REJECT}) is OK
    first, second = Worker(scene, "x", v2=v2), Worker(scene, "y", v2=v2)
    assert first.acknowledge(0) is OK
    assert first.end() is OK
    assert first.acknowledge(1) is first.acknowledge(1) is OK
    for taken in (0, 1, 3):
        second.write(b"duplicate")
        assert second.acknowledge(2, taken) is CONFLICT
        assert second.end() is not OK
        assert second.end(commit=False) is OK
    second.write(b"result")
    assert second.acknowledge(2) is second.end() is first.end() is OK
    assert (scene.committed(), scene.progress()) == ([b"result"], (4, 0))


def test_q1_the_veto_and_the_records_of_durable_transactions_survive_a_power_cut(scene: Scene) -> None:
    holding(scene)
    first, second = (Worker(scene, name, timeout_ms=DURABLE_MS) for name in "xy")
    assert (first.acknowledge(0), second.acknowledge(0)) == (OK, CONFLICT)
    scene.brokers.restart()
    assert list(Consumer(scene).fetch()) == [1, 2, 3]
    assert (first.end(), second.end()) == (OK, ErrorCode.transaction_abortable)
    assert scene.progress() == (1, 3)


def test_q2_only_the_outcome_changes_a_pending_record(scene: Scene) -> None:
    consumer, worker = holding(scene), Worker(scene)
    assert worker.acknowledge(0, 1) is worker.acknowledge(2, 3) is OK
    assert consumer.acknowledge({0: ACCEPT, 1: RELEASE, 2: REJECT}) is OK
    consumer.close()
    assert scene.reset(0) is ErrorCode.non_empty_group
    assert (
        scene.ask(ApiKey.DELETE_GROUPS, 2, groups_names=["q"]).results[0].error_code
        is ErrorCode.non_empty_group
    )
    scene.brokers.restart_cleanly()
    other = Consumer(scene, "b")
    assert other.fetch(max_wait=2 * LOCK_MS) == {}
    assert worker.end(commit=False) is OK
    assert other.fetch() == dict.fromkeys(range(4), 2)


@versions
def test_q3_a_whole_job_takes_one_flush_delay(scene: Scene, v2: bool) -> None:
    flush_ms, brokers = 80, scene.brokers
    scene.put(2, 2)
    consumer, worker = Consumer(scene), Worker(scene, v2=v2)
    consumer.fetch(2)
    scene.advance(500)
    if brokers.is_cluster:
        brokers.cluster.link_delay_ms = lambda: 0.5
    for node in brokers.nodes:
        brokers.disk(node).flush_delay_ms = flush_ms
    began_ms = brokers.scheduler.now_ms()
    assert consumer.fetch(2) == {2: 1, 3: 1}
    worker.write(b"result")
    assert worker.acknowledge(2, 3) is worker.end() is consumer.acknowledge({2: ACCEPT, 3: ACCEPT}) is OK
    assert flush_ms <= brokers.scheduler.now_ms() - began_ms < 1.3 * flush_ms
    for node in brokers.nodes:
        brokers.disk(node).flush_delay_ms = 1
    brokers.restart()
    assert (scene.committed(), list(Consumer(scene).fetch())) == ([b"result"], [0, 1])
    assert scene.progress() == (0, 2)


def test_q4_an_abort_voids_the_locks_of_all_listed_records(scene: Scene) -> None:
    consumer, worker = holding(scene), Worker(scene)
    assert consumer.acknowledge({0: ACCEPT}) is OK
    assert (worker.acknowledge(1), worker.acknowledge(0, 2)) == (OK, CONFLICT)
    assert worker.end(commit=False) is OK
    assert consumer.acknowledge({2: ACCEPT}) is ErrorCode.invalid_record_state
    assert Consumer(scene, "b").fetch() == {1: 2, 2: 2}


def test_q4_a_timeout_releases_the_records(scene: Scene) -> None:
    consumer = holding(scene, 1)
    assert Worker(scene, timeout_ms=1_000).acknowledge(0) is OK
    assert consumer.fetch(max_wait=2_000) == {0: 2}


def test_q5_a_worker_needs_no_lock(scene: Scene) -> None:
    holding(scene)
    scene.brokers.restart()
    worker = Worker(scene)
    assert worker.acknowledge(0, 3) is worker.end() is OK
    assert list(Consumer(scene).fetch()) == [1, 2]


def test_q6_bad_lists_are_conflicts(scene: Scene) -> None:
    holding(scene)
    worker = Worker(scene)
    for offset, metadata in (1, ""), (1, "ack:"), (2, "ack:0"), (2, "ack:2-1"), (5, "ack:0-4"), (0, "ack:-1"):
        assert worker.send_offset(offset, metadata) is CONFLICT
        assert worker.end() is ErrorCode.transaction_abortable
        assert worker.end(commit=False) is OK
    assert worker.send_offset(4, "ack:3,0-1,1\0") is worker.end() is OK
    assert scene.progress() == (2, 1)


def test_q7_only_transactions_accept_and_only_committed_records_are_delivered(scene: Scene) -> None:
    scene.configure({EXACTLY_ONCE: "true"})
    worker = Worker(scene)
    assert worker.acknowledge(0) is CONFLICT, "it must not become a consumer group's offset"
    assert worker.end(commit=False) is OK
    consumer = holding(scene)
    assert worker.acknowledge(0) is worker.end() is OK
    worker.write(b"aborted job", partition=0)
    assert worker.acknowledge(1) is worker.end(commit=False) is OK
    assert consumer.acknowledge({0: ACCEPT, 1: ACCEPT, 2: ACCEPT, 3: REJECT}) is OK
    assert consumer.fetch() == {1: 2, 2: 2}


@pytest.mark.parametrize("case", ["v2", "v1 with a new epoch", "v1 after a commit", "v1 after an abort"])
def test_a_delayed_list_commits_with_the_next_transaction_only_after_an_abort_of_v1(
    single: Scene, case: str
) -> None:
    """The last case is the documented limit: the request equals one that the next transaction could send."""
    holding(single, 2)
    worker = Worker(single, v2=case == "v2")
    delayed = Caller.of(worker.producer)
    assert worker.acknowledge(0) is worker.end(commit=case == "v1 after a commit") is OK
    if case == "v1 with a new epoch":
        assert worker.producer.init() is OK
    assert worker.acknowledge(1) is OK
    is_accepted = delayed.commit_offset(5 if case == "v2" else 3, 1, group="q", metadata="ack:0") is OK
    assert is_accepted == (case == "v1 after an abort")
    assert (worker.end() is OK) == (case != "v1 after a commit")
    assert single.progress()[1] == (0 if is_accepted else 1)


def test_a_list_that_waits_in_the_broker_ends_with_its_connection(
    single: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    holding(single, 1)
    single.put(1)
    worker, client, shard = (
        Worker(single, v2=False),
        single.brokers.client(),
        single.brokers.single.shard_of("q"),
    )
    refresh_logs = shard.refresh_logs

    async def slowly(queues):
        await sleep(shard.scheduler, 500)
        return await refresh_logs(queues)

    monkeypatch.setattr(shard, "refresh_logs", slowly)
    assert worker.acknowledge(0) is OK
    topics = [{"name": "t", "partitions": [{"committed_offset": 2, "committed_metadata": "ack:1"}]}]
    producer = {"transactional_id": "x", "producer_id": worker.producer.producer_id}
    client.send(ApiKey.TXN_OFFSET_COMMIT, 3, **producer, group_id="q", topics=topics)
    single.advance(100)
    client.session.lost()
    assert worker.end(commit=False) is worker.acknowledge(0) is OK
    single.advance(500)
    assert (worker.end(), single.progress()) == (OK, (1, 1))


def test_an_open_transaction_keeps_its_records_when_the_shard_fails_over() -> None:
    scene = Scene(Deployment(3))
    holding(scene)
    worker, cluster = Worker(scene), scene.brokers.cluster
    assert worker.acknowledge(0, 2) is OK
    cluster.cut_power(cluster.coordinator_of("q").node_id)
    scene.advance(3_000)
    assert list(Consumer(scene).fetch()) == [1, 3]
    assert worker.end() is OK
    assert scene.progress() == (1, 2)


@pytest.mark.parametrize(("old_size", "size"), [(1, 3), (3, 1)])
def test_a_backup_has_the_acknowledgements_of_exactly_its_transactions(old_size: int, size: int) -> None:
    old = Site(old_size)
    scene = Scene(old)
    consumer, worker = holding(scene), Worker(scene)
    assert consumer.acknowledge({3: ACCEPT}) is OK
    worker.write(b"included")
    assert worker.acknowledge(1) is worker.end() is OK
    worker.write(b"excluded")
    assert worker.acknowledge(2) is OK
    old.back_up()
    assert worker.end() is OK

    new = Site(size, old)
    new.restore()
    new.restart()
    restored = Scene(new)
    assert (restored.committed(), Consumer(restored).fetch()) == ([b"included"], {0: 2, 2: 2})


def test_repeated_partitions_add_up_and_lists_may_be_long(single: Scene) -> None:
    holding(single)
    worker = Worker(single)
    lists = {3: "ack:2\0", 1: "ack:0" + ",0" * 3_000, 2: "ack:1"}
    entries = [{"committed_offset": offset, "committed_metadata": text} for offset, text in lists.items()]
    producer = {"transactional_id": "x", "producer_id": worker.producer.producer_id}
    single.ask(
        ApiKey.TXN_OFFSET_COMMIT, 5, **producer, group_id="q", topics=[{"name": "t", "partitions": entries}]
    )
    assert (worker.end(), single.progress()) == (OK, (3, 1))


def test_a_stale_worker_does_not_archive_the_last_delivery_of_another(single: Scene) -> None:
    single.configure({DELIVERY_COUNT_LIMIT: 2})
    consumer, stale, worker = holding(single, 2), Worker(single), Worker(single, "y")
    assert consumer.acknowledge({0: ACCEPT, 1: RELEASE}) is OK
    assert consumer.fetch() == {1: 2}
    assert (stale.acknowledge(0, 1), stale.end(commit=False)) == (CONFLICT, OK)
    assert worker.acknowledge(1) is worker.end() is OK


def test_undelivered_records_cannot_be_scattered_without_limit(single: Scene) -> None:
    single.configure({MAX_RECORD_LOCKS: 100})
    single.put(500)
    assert single.reset(0) is OK
    assert Worker(single).acknowledge(*range(0, 500, 2)) is CONFLICT


def test_a_veto_spares_an_older_transaction_whose_offset_was_overwritten() -> None:
    scene = Scene(Deployment(1, coordinator_shards=1))
    holding(scene)
    innocent, hostile = Worker(scene, timeout_ms=DURABLE_MS), Worker(scene, "y")
    assert Caller.of(innocent.producer).commit_offset(5, group="g") is OK
    scene.ask(
        ApiKey.OFFSET_COMMIT, 8, group_id="g", topics=[{"name": "t", "partitions": [{"committed_offset": 2}]}]
    )
    assert (hostile.acknowledge(99), hostile.end()) == (CONFLICT, ErrorCode.transaction_abortable)
    scene.brokers.restart()
    assert innocent.end() is OK
    scene.advance(2_000)
    assert not scene.brokers.single.store_of("g").count(keys.SUPERSEDED)


def test_a_restore_without_settings_keeps_archiving_records_and_skips_a_group_of_another_type() -> None:
    old = Site(1)
    scene = Scene(old)
    scene.configure({DEAD_LETTER_TOPIC: "dlq.absent"})
    assert holding(scene, 2).acknowledge({0: ACCEPT, 1: REJECT}) is OK
    old.sealog("group", "seek", "g", "-t", "t", "--to", "start", "-y")
    old.back_up()
    new = Site(1, old)
    new.client().ask(ApiKey.ALTER_SHARE_GROUP_OFFSETS, 0, group_id="g")
    assert new.restore("t") == {"t": "restored"}
    assert Consumer(Scene(new)).fetch() == {1: 2}
