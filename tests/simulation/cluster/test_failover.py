"""Open transactions survive the failure of any one node, and abort if acknowledged writes may have been lost."""

from __future__ import annotations

from unittest.mock import DEFAULT, Mock, patch

import pytest

from broker.api.data import produce
from broker.metadata.records import directory
from broker.replicas.raft.metadata_group import METADATA_GROUP
from raftish.core.messages import AppendRequest, TimeoutNow
from raftish.core.raft import NotNow
from tests.simulation.cluster.harness.sim_ranges import RAFT, SimRanges
from tests.simulation.cluster.harness.sim_transactors import (
    ABORT_AFTER,
    PARTITIONS,
    GivenUp,
    Transactor,
    add_up,
    all_seen,
    check,
    coordinated_elsewhere,
    headers,
    live_through_single_failures,
)
from tests.simulation.cluster.mutants import txn_mutants
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from tests.support.fault_points import fault_point
from tests.support.sim.world import nothing_is_lost
from txn.records import Deleted
from wire.apis import ApiKey
from wire.errors import ErrorCode

SEEDS = campaign_size("SEALOG_FAILOVER_SEEDS", 3, soak=120)
CHUNK = min(SEEDS, 6)
NEVER_MS = 1e9


class Scene:
    """Three nodes and a producer. `place` is a partition whose `leader` is not the `coordinator`."""

    def __init__(self, protocol, seed=40):
        cluster = self.cluster = SimRanges(seed)
        cluster.create_topic("t", 6)
        self.producer = Transactor(cluster, "x", "t", PARTITIONS, protocol)
        self.producer.run(True)
        cluster.advance(300)
        self.coordinator, self.place, self.leader = coordinated_elsewhere(cluster, "x")
        self.shard_group = cluster.shard_group("x")
        (self.third,) = set(cluster.names) - {self.coordinator, self.leader}
        self.group = cluster.members[self.leader].topics.get("t").group_of(self.place)
        self.wrote = {}

    def write(self, places=PARTITIONS):
        if self.producer.protocol == 1:
            list(self.producer.add(places))
        for partition in places:
            values = [f"{partition}-{len(self.wrote.get(partition, ()))}".encode()]
            self.wrote.setdefault(partition, []).extend(values)
            list(self.producer.write(partition, values))

    def leaders(self, group):
        return [
            node for node, member in self.cluster.members.items() if member.host.groups[group].raft.is_leader
        ]

    def stall_flushes(self, prefix):
        """From now on, no flush of a file below `prefix` completes on any node."""
        for disk in self.cluster.disks.values():
            disk.flush_delay_ms = lambda path: NEVER_MS if path.startswith(prefix) else 1.0

    def stall_coordinator_flushes(self):
        self.stall_flushes(directory(self.shard_group))

    def write_to_two_page_caches(self, places=PARTITIONS):
        """Write to these partitions. The coordinator's replica of `place` gets nothing, and no replica flushes it."""
        self.cluster.lost = lambda node, number, message: (
            number == self.group and isinstance(message, AppendRequest) and message.target == self.coordinator
        )
        self.stall_flushes(self.cluster.members[self.leader].topics.replica_of(self.group).directory)
        self.write(places)

    def reboot(self, *nodes):
        """Cut the power of these nodes, lose all that they have not flushed, and start them again."""
        cluster = self.cluster
        for node in nodes:
            cluster.cut_power(node)
            cluster.disks[node] = cluster.disks[node].crash(0, keep="none")
        for disk in cluster.disks.values():
            disk.flush_delay_ms = 1.0
        cluster.lost = nothing_is_lost
        cluster.heal()

    def lose_records(self, undo=()):
        """Move the coordinator to the third node, with a loss that takes the records in `undo`.

        A real loss needs two power cuts, which would also end the leadership of the ranges.
        """
        cluster = self.cluster
        journal = cluster.shard_of("x").coordinator.journal
        journal.add(Deleted(list(undo)))
        journal.flush_now()
        cluster.advance(10)
        with patch.object(*fault_point("raft.loss-term-of-election"), lambda raft: raft.term):
            cluster.move_coordinator("x", self.third)
        self.coordinator, self.third = self.third, self.coordinator

    def commit(self, *more):
        """Write to `more` partitions and commit. Check the result against the readers, and return the error code."""
        producer, code = self.producer, ErrorCode.none
        try:
            if more:
                self.write(more)
            list(producer.end(True))
            producer.committed.append(self.wrote)
        except GivenUp as error:
            code = error.args[0]
            producer.aborted.append(self.wrote)
            list(producer.leave(code))
        self.cluster.lost = nothing_is_lost
        self.cluster.heal()
        producer.run(True)
        check([producer], all_seen(self.cluster))
        return code


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("victim", ["coordinator", "leader", "third"])
@pytest.mark.parametrize("restarts", [False, True])
def test_open_transaction_survives_the_power_cut_of_any_one_node(protocol, victim, restarts):
    scene = Scene(protocol)
    scene.write()
    if restarts:
        scene.reboot(getattr(scene, victim))
    else:
        scene.cluster.cut_power(getattr(scene, victim))
    assert scene.commit(*PARTITIONS[:3]) is ErrorCode.none
    assert scene.producer.ends == {}


@pytest.mark.parametrize("seed", range(4))
def test_ranges_elect_without_delay_if_the_controller_fails_while_another_node_starts(seed):
    """A restarted node opens its replicas when a controller tells it that their records are committed."""
    scene = Scene(2, seed)
    cluster = scene.cluster
    controller = cluster.controller().node_id
    restarted, survivor = sorted(set(cluster.names) - {controller})
    cluster.cut_power(restarted)
    groups = list(cluster.members[survivor].topics.ranges)

    def all_are_led_by(node):
        return all(cluster.members[node].host.groups[group].raft.is_leader for group in groups)

    while not all_are_led_by(controller):
        for group in groups:
            cluster.members[survivor].leaderships.transfer_leadership(group, controller)
        cluster.advance(50)
    # The restarted node misses these writes, so only the survivor can win the topic's ranges.
    scene.producer.run(True)
    cluster.cut_power(controller)
    timers_expired_ms = cluster.scheduler.monotonic_ms() + 2 * RAFT.election_timeout_ms
    cluster.start(restarted, reboot=False)
    cluster.run_until(lambda: set(groups) <= set(cluster.members[restarted].host.groups))
    opened_ms = cluster.scheduler.monotonic_ms()
    cluster.run_until(lambda: all(map(scene.leaders, groups)))
    assert cluster.scheduler.monotonic_ms() < max(opened_ms, timers_expired_ms) + RAFT.heartbeat_ms


def test_offsets_of_an_open_transaction_survive_the_power_cut_of_the_coordinator():
    scene = Scene(2)
    cluster, producer = scene.cluster, scene.producer
    partitions = ({"partition_index": 0, "committed_offset": 7, "committed_metadata": ""},)
    answer = cluster.ask(
        scene.coordinator,
        ApiKey.TXN_OFFSET_COMMIT,
        5,
        transactional_id=producer.name,
        group_id="x",
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        generation_id=-1,
        member_id="",
        topics=({"name": "t", "partitions": partitions},),
    )
    assert answer.topics[0].partitions[0].error_code is ErrorCode.none
    scene.reboot(scene.coordinator)
    assert scene.commit(scene.place) is ErrorCode.none
    topics = ({"name": "t", "partition_indexes": (0,)},)
    answer = cluster.ask(
        cluster.coordinator_of("x").node_id, ApiKey.OFFSET_FETCH, 7, group_id="x", topics=topics
    )
    assert answer.topics[0].partitions[0].committed_offset == 7


def test_open_transaction_survives_transfers_of_every_leadership():
    scene = Scene(2)
    cluster = scene.cluster
    for _ in range(3):
        scene.write()
        for group in (METADATA_GROUP, *cluster.members[0].topics.ranges):
            (source,) = scene.leaders(group)
            target = next(node for node in cluster.names if node != source)
            cluster.members[source].leaderships.transfer_leadership(group, target)
            cluster.run_until(lambda group=group, target=target: scene.leaders(group) == [target])
    assert scene.commit() is ErrorCode.none


@pytest.mark.parametrize("of", ["range", "shard", "metadata"])
def test_leader_resumes_when_timeout_now_is_lost(of):
    scene = Scene(2)
    cluster, over = scene.cluster, []
    scene.write()
    group = {"range": scene.group, "shard": scene.shard_group, "metadata": METADATA_GROUP}[of]
    (source,) = scene.leaders(group)
    target = next(node for node in cluster.names if node != source)
    cluster.lost = lambda node, number, message: isinstance(message, TimeoutNow)
    cluster.members[source].leaderships.transfer_leadership(group, target, lambda: over.append(True))
    cluster.run_until(lambda: over)
    assert scene.leaders(group) == [source]
    assert scene.commit(*PARTITIONS) is ErrorCode.none


def test_batch_that_raft_refuses_while_its_request_is_paused_is_not_acknowledged():
    scene = Scene(2)
    cluster, producer = scene.cluster, scene.producer
    first, second = (p for p in PARTITIONS if cluster.leader("t", p)[0] == scene.leader)
    scene.write([first, second])
    version, fields = producer.to_write(first, [b"refused"], producer.take(first, [b"refused"]))
    _, more = producer.to_write(second, [b"taken"], producer.take(second, [b"taken"]))
    fields["topic_data"] += more["topic_data"]
    group = cluster.members[scene.leader].host.groups[scene.group]
    propose = Mock(wraps=group.propose_written, side_effect=[NotNow("full"), DEFAULT])
    with (
        patch.object(produce, "PARTITION_COST_US", produce.BUDGET_US),
        patch.object(group, "propose_written", propose),
    ):
        answer = cluster.ask(scene.leader, ApiKey.PRODUCE, version, **fields)
    assert propose.call_count == 2
    assert answer.responses[0].partition_responses[0].error_code is ErrorCode.not_leader_or_follower


def test_isolated_leader_acknowledges_no_write():
    def scenario():
        scene = Scene(2)
        scene.write()
        scene.cluster.isolate(scene.leader)
        return scene.producer.produce(scene.place, [b"lost"], node=scene.leader)

    assert scenario() is not ErrorCode.none
    with txn_mutants.acknowledges_writes_before_replication():
        assert scenario() is ErrorCode.none


def test_write_waits_until_the_coordinator_has_replicated_its_partition():
    def scenario():
        scene = Scene(2)
        scene.cluster.lost = lambda node, number, message: (
            number == scene.shard_group and isinstance(message, AppendRequest)
        )
        return scene.producer.produce(scene.place, [b"unrecorded"], node=scene.leader)

    assert scenario() is None
    with txn_mutants.verifies_writes_before_replication():
        assert scenario() is ErrorCode.none


def test_surviving_leader_does_not_mix_up_transactions_after_a_loss_in_the_shard():
    """Under transactions v1 the next transaction would have the same epoch as the one whose record was lost."""

    def scenario():
        scene = Scene(1)
        producer = scene.producer
        scene.cluster.run_until(lambda: not headers(scene.cluster))
        scene.write([scene.place])
        scene.lose_records(undo=headers(scene.cluster))
        with pytest.raises(GivenUp):
            list(producer.add([scene.place]))
        list(producer.end(False))
        producer.aborted.append(scene.wrote)
        try:
            list(producer.add([scene.place]))
        except GivenUp:
            list(producer.begin())
            list(producer.add([scene.place]))
        scene.wrote = {scene.place: [b"next"]}
        list(producer.write(scene.place, [b"next"]))
        return scene.commit(), set(producer.ends)

    assert scenario() == (ErrorCode.none, {ErrorCode.invalid_producer_id_mapping})
    with (
        txn_mutants.keeps_the_epoch_after_a_metadata_loss(),
        pytest.raises(AssertionError, match="committed records are missing"),
    ):
        scenario()


def test_end_txn_v1_that_may_be_a_retry_or_end_a_lost_transaction_is_fenced():
    def scenario():
        scene = Scene(1)
        scene.cluster.run_until(lambda: not headers(scene.cluster))
        scene.lose_records()
        # A delayed copy of a request of the transaction that committed.
        with pytest.raises(GivenUp):
            list(scene.producer.add([scene.place]))
        with pytest.raises(GivenUp) as refused:
            list(scene.producer.end(True))
        return refused.value.args[0]

    assert scenario() is ErrorCode.producer_fenced
    with txn_mutants.takes_any_refusal_for_proof_of_a_lost_transaction():
        assert scenario() in ABORT_AFTER


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("writes_again", [False, True])
def test_transaction_aborts_when_a_range_loses_replicated_writes(protocol, writes_again):
    def scenario():
        scene = Scene(protocol)
        scene.write_to_two_page_caches([scene.place] if writes_again else PARTITIONS)
        scene.reboot(scene.leader, scene.third)
        scene.cluster.whole()
        if writes_again:
            # Reuse the lost sequence number, so that no gap gives the loss away.
            scene.producer.sequences[scene.place] -= 1
        return scene.commit(*([scene.place] if writes_again else []))

    assert scenario() in (*ABORT_AFTER, ErrorCode.invalid_producer_epoch)
    mutant = (
        txn_mutants.joins_again_after_a_loss if writes_again else txn_mutants.ignores_the_loss_term_of_ranges
    )
    with mutant(), pytest.raises(AssertionError, match="committed records are missing"):
        scenario()


@pytest.mark.parametrize(
    ("protocol", "error"), [(1, ErrorCode.invalid_producer_id_mapping), (2, ErrorCode.invalid_producer_epoch)]
)
def test_transaction_aborts_when_the_shard_loses_its_record(protocol, error):
    def scenario():
        scene = Scene(protocol)
        scene.cluster.run_until(lambda: not headers(scene.cluster))
        scene.cluster.advance(500)  # The first transaction's resolution must not be waiting for a flush.
        scene.stall_coordinator_flushes()
        scene.write(PARTITIONS[:1])
        scene.cluster.advance(30)  # The range flushes after its linger time.
        scene.reboot(*scene.cluster.names)
        return scene.commit(PARTITIONS[-1])

    assert scenario() is error
    with (
        txn_mutants.ignores_the_loss_of_metadata(),
        pytest.raises(AssertionError, match="committed records are missing"),
    ):
        scenario()
    with (
        txn_mutants.shows_transactions_without_a_record(),
        pytest.raises(AssertionError, match="aborted records are visible"),
    ):
        scenario()


@pytest.mark.parametrize("coordinator_too", [False, True])
def test_write_that_is_lost_after_the_preparing_record_is_never_committed(coordinator_too):
    def scenario():
        scene = Scene(2)
        cluster, producer = scene.cluster, scene.producer
        scene.write_to_two_page_caches()
        client = cluster.client(scene.coordinator)
        identity = {"producer_id": producer.producer_id, "producer_epoch": producer.epoch}
        number = client.send(ApiKey.END_TXN, 5, transactional_id="x", committed=True, **identity)
        table = cluster.shard_of("x").coordinator.table
        cluster.run_until(lambda: any(one.state == "PREPARING" for one in table))
        cluster.advance(20)
        scene.reboot(scene.leader, scene.third, *([scene.coordinator] if coordinator_too else []))
        cluster.advance(5000)
        answer = client.answers.get(number)
        assert answer is None or answer.error_code is not ErrorCode.none, "committed without its write"
        producer.aborted.append(scene.wrote)
        check([producer], all_seen(cluster))

    scenario()
    mutant = (
        txn_mutants.failover_commits_preparing_transactions
        if coordinator_too
        else txn_mutants.votes_before_prepare_is_committed
    )
    with (
        mutant(),
        pytest.raises(AssertionError, match=r"committed without its write|aborted records are visible"),
    ):
        scenario()


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_no_transaction_fails_while_one_node_at_a_time_fails(first):
    seeds = range(first, min(first + CHUNK, SEEDS))
    counts = add_up(live_through_single_failures, seeds, **{"power cuts": 2 * len(seeds)})
    assert counts["committed"] > 20 * len(seeds)
    assert counts["leaderships"] > 10 * len(seeds)


@pytest.mark.parametrize("mutant", txn_mutants.FAILOVER_MUTANTS, ids=lambda mutant: mutant.__name__)
def test_planted_failover_fault_is_found(mutant):
    must_be_found(live_through_single_failures, mutant, *txn_mutants.FAILOVER_MUTANTS[mutant])
