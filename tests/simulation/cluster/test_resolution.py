"""Outcomes reach every participant and stay there. See docs/design.md, "Resolution"."""

from __future__ import annotations

import pytest

from broker.peers.transactions import AbortRequest, Ack
from tests.simulation.cluster.harness.sim_transactors import PARTITIONS, all_seen, check, headers
from tests.simulation.cluster.mutants import txn_mutants
from tests.simulation.cluster.test_failover import Scene
from tests.support.peer_messages import carried, peer_message
from tests.support.sim.world import nothing_is_lost
from txn.messages import Committed, Join, Joined, Prepare, Resolve, Resolved, Vote
from txn.participant.participant import JOIN_TIMEOUT_MS, ORPHAN_CHECK_MS
from wire.apis import ApiKey
from wire.errors import ErrorCode

ALL_MESSAGES = (Join, Joined, Prepare, Vote, Committed, Resolve, Resolved)


def lose(cluster, *types):
    cluster.lost = lambda node, group, message: bool(carried(message, *types))


def commit(scene):
    list(scene.producer.end(True))
    scene.producer.committed.append(scene.wrote)


def test_commit_is_answered_only_when_its_record_is_committed():
    def scenario():
        scene = Scene(2)
        cluster, producer = scene.cluster, scene.producer
        scene.write()
        cluster.advance(500)
        scene.stall_coordinator_flushes()
        identity = {"producer_id": producer.producer_id, "producer_epoch": producer.epoch}
        answer = producer.ask(ApiKey.END_TXN, 5, transactional_id="x", committed=True, **identity)
        (producer.unknown if answer is None else producer.committed).append(scene.wrote)
        scene.reboot(*cluster.names)
        check([producer], all_seen(cluster))

    scenario()
    with (
        txn_mutants.answers_before_the_record_is_durable(),
        pytest.raises(AssertionError, match="committed records are missing"),
    ):
        scenario()


def test_open_transaction_holds_back_the_last_stable_offset():
    def scenario():
        scene = Scene(2)
        scene.write([scene.place])
        scene.cluster.advance(200)
        found = scene.cluster.fetch(scene.leader, "t", scene.place, 0, committed=True)
        return found.high_watermark - found.last_stable_offset

    assert scenario() == 1
    with txn_mutants.shows_open_transactions():
        assert scenario() == 0


def test_abort_outlives_its_record_and_the_segment_of_its_outcomes_entry():
    def scenario():
        scene = Scene(2)
        cluster = scene.cluster
        scene.write([scene.place])
        list(scene.producer.end(False))
        scene.producer.aborted.append(scene.wrote)
        assert cluster.members[scene.leader].topics.replica_of(scene.group).roll()
        cluster.run_until(lambda: not headers(cluster))
        cluster.advance(500)
        scene.reboot(*cluster.names)
        check([scene.producer], all_seen(cluster))

    scenario()
    with (
        txn_mutants.forgets_aborted_ranges_at_startup(),
        pytest.raises(AssertionError, match="aborted records are visible"),
    ):
        scenario()


def test_record_is_kept_until_every_participant_has_committed_the_outcome():
    def scenario():
        scene = Scene(2)
        scene.write([scene.place])
        commit(scene)
        scene.stall_flushes(scene.cluster.members[scene.leader].topics.replica_of(scene.group).directory)
        scene.cluster.advance(900)
        scene.reboot(*scene.cluster.names)
        scene.cluster.advance(2 * ORPHAN_CHECK_MS)
        check([scene.producer], all_seen(scene.cluster))

    scenario()
    with (
        txn_mutants.confirms_outcomes_before_they_are_committed(),
        pytest.raises(AssertionError, match="committed records are missing"),
    ):
        scenario()


def test_participants_keep_their_votes_until_the_outcome_is_recorded():
    """After the power cut, a participant that had forgotten its vote would vote no."""

    def scenario():
        scene = Scene(2)
        cluster = scene.cluster
        scene.write()
        commit(scene)
        scene.stall_coordinator_flushes()
        cluster.lost = lambda node, group, message: (
            message.target == scene.leader and carried(message, Resolve)
        )
        cluster.advance(600)
        scene.reboot(*cluster.names)
        cluster.advance(2 * ORPHAN_CHECK_MS)
        check([scene.producer], all_seen(cluster))

    scenario()
    with (
        txn_mutants.resolves_before_the_outcome_is_recorded(),
        pytest.raises(AssertionError, match="committed records are missing"),
    ):
        scenario()


def test_next_transaction_of_transactions_v1_does_not_join_an_aborted_one():
    def scenario():
        scene = Scene(1)
        cluster = scene.cluster
        scene.write([scene.place])
        lose(cluster, Resolve)
        cluster.scheduler.call_later(300, setattr, cluster, "lost", nothing_is_lost)
        list(scene.producer.end(False))
        scene.producer.aborted.append(scene.wrote)
        scene.wrote = {scene.place: [b"next"]}
        list(scene.producer.add([scene.place]))
        list(scene.producer.write(scene.place, [b"next"]))
        return scene.commit()

    assert scenario() is ErrorCode.none
    with (
        txn_mutants.answers_an_abort_before_the_participants_have_it(),
        pytest.raises(AssertionError, match="committed records are missing"),
    ):
        scenario()


def test_surviving_leader_aborts_a_transaction_whose_record_was_lost():
    def scenario():
        scene = Scene(2)
        cluster = scene.cluster
        cluster.run_until(lambda: not headers(cluster))
        scene.write([scene.place])
        scene.lose_records(undo=headers(cluster))
        cluster.advance(2 * ORPHAN_CHECK_MS + 100)
        partition = cluster.members[scene.leader].topics.get("t").partitions[scene.place]
        return partition.high_watermark - partition.last_stable_offset

    assert scenario() == 0
    with txn_mutants.never_asks_about_orphans():
        assert scenario() == 1


def test_producer_of_transactions_v1_continues_after_its_lost_batches():
    """It keeps its epoch after the abort, so its next sequence number follows one that no replica has."""

    def scenario():
        scene = Scene(1)
        cluster, producer = scene.cluster, scene.producer
        scene.write([scene.place])
        commit(scene)
        scene.write_to_two_page_caches()
        scene.reboot(scene.leader, scene.third)
        cluster.whole()
        list(producer.end(False))
        list(producer.add([scene.place]))
        sequence = producer.take(scene.place, [b"next"])
        assert producer.produce(scene.place, [b"next"], sequence=sequence) is ErrorCode.not_enough_replicas
        return producer.produce(scene.place, [b"next"], sequence=sequence)

    assert scenario() is ErrorCode.none
    with txn_mutants.refuses_sequence_gaps_after_a_loss():
        assert scenario() is ErrorCode.out_of_order_sequence_number


@pytest.mark.parametrize("coordinator_fails", [False, True])
def test_commit_waives_the_ranges_of_a_deleted_topic(coordinator_fails):
    scene = Scene(2)
    cluster, producer = scene.cluster, scene.producer
    cluster.create_topic("gone", 3)
    scene.write()
    producer.topic = "gone"
    assert producer.produce(0, [b"gone"], sequence=0) is ErrorCode.none
    producer.topic = "t"
    cluster.ask(cluster.controller().node_id, ApiKey.DELETE_TOPICS, 4, topic_names=("gone",), timeout=1000)
    cluster.create_topic("gone", 3)
    if coordinator_fails:
        scene.reboot(scene.coordinator)
    assert scene.commit() is ErrorCode.none
    cluster.run_until(lambda: not headers(cluster))


def test_write_gets_a_retriable_error_when_its_join_is_not_answered():
    scene = Scene(2)
    cluster, producer = scene.cluster, scene.producer
    lose(cluster, Join)
    client = cluster.client(scene.leader)
    version, fields = producer.to_write(scene.place, [b"v"], 0)
    number = client.send(ApiKey.PRODUCE, version, **fields)
    cluster.advance(JOIN_TIMEOUT_MS + 200)
    (result,) = client.answers[number].responses[0].partition_responses
    assert result.error_code is ErrorCode.not_leader_or_follower


def send_abort_marker(scene):
    marker = {
        "producer_id": scene.producer.producer_id,
        "producer_epoch": scene.producer.epoch,
        "transaction_result": False,
        "topics": ({"name": "t", "partition_indexes": (scene.place,)},),
        "coordinator_epoch": -1,
    }
    client = scene.cluster.client(scene.leader)
    return client, client.send(ApiKey.WRITE_TXN_MARKERS, 1, markers=(marker,))


def test_abort_by_an_administrator_succeeds_although_the_coordinators_response_is_lost():
    scene = Scene(2)
    cluster = scene.cluster
    scene.write([scene.place])
    cluster.lost = lambda node, group, message: isinstance(peer_message(message), Ack)
    client, number = send_abort_marker(scene)
    cluster.run_until(lambda: number in client.answers)
    (result,) = client.answers[number].markers[0].topics[0].partitions
    assert result.error_code is ErrorCode.none


@pytest.mark.parametrize("protocol", [1, 2])
def test_delayed_abort_by_an_administrator_spares_the_producers_next_transaction(protocol):
    scene = Scene(protocol)
    cluster = scene.cluster
    scene.write([scene.place])
    cluster.lost = lambda node, group, message: isinstance(peer_message(message), AbortRequest)
    client, number = send_abort_marker(scene)
    cluster.advance(300)
    commit(scene)
    scene.wrote = {}
    scene.write([(scene.place + 1) % len(PARTITIONS)])
    cluster.lost = nothing_is_lost
    cluster.run_until(lambda: number in client.answers)
    assert scene.commit() is ErrorCode.none
    (result,) = client.answers[number].markers[0].topics[0].partitions
    assert result.error_code is ErrorCode.invalid_txn_state


def test_transaction_sends_messages_only_between_its_coordinator_and_its_participants():
    scene = Scene(2)
    cluster, sent = scene.cluster, []
    cluster.run_until(lambda: not headers(cluster))

    def note(node, group, message):
        if peer_message(message) is not None:
            sent.extend((node, message.target, type(one)) for one in carried(message, *ALL_MESSAGES))
        return False

    cluster.lost = note
    scene.write([p for p in PARTITIONS if cluster.leader("t", p)[0] == scene.coordinator] + [scene.place])
    commit(scene)
    cluster.run_until(lambda: not headers(cluster))
    there, back = (scene.coordinator, scene.leader), (scene.leader, scene.coordinator)
    ways = (back, there, there, back, there, there, back)
    assert sent == [(*way, kind) for way, kind in zip(ways, ALL_MESSAGES, strict=True)]
