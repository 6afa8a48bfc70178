"""Tests of unsafe recovery on the simulated cluster: one node continues alone after a majority is lost.

SEALOG_RECOVERY_SEEDS sets the number of random seeds.
"""

from __future__ import annotations

import contextlib
from functools import partial

import pytest

from broker.app.fenced_nodes import RECOVERING, history
from broker.app.single_broker import when_serving
from broker.cli.offline.stopped_node import Metadata
from broker.cli.offline.unsafe_recovery import CannotRecover, Recovery
from broker.metadata.data_directory import claim, mark_removed
from broker.metadata.fatal import Fatal
from broker.replicas.raft.metadata_group import METADATA_GROUP
from raftish.core.membership import Membership
from raftish.core.messages import AppendRequest
from storage.recovery.check import check_directory
from tests.simulation.cluster.harness.sim_ranges import RAFT, Operator, SimRanges, topic_ranges
from tests.simulation.cluster.harness.sim_recovery import (
    NOW_MS,
    come_back,
    go_on_alone,
    lose_all_but,
    random_groups,
    recovery_of,
    run,
)
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    Transactor,
    all_seen,
    check,
    headers,
    read_committed,
)
from tests.simulation.cluster.mutants.recovery_mutants import (
    LAGGING,
    PLANTED,
    WITHIN,
    accepts_messages_from_lost_nodes,
)
from tests.simulation.cluster.test_moves import written
from tests.simulation.detection import must_be_found
from tests.support.campaigns import campaign_size
from tests.support.sim.disk import PowerCut, SimDisk
from wire.apis import ApiKey
from wire.errors import ErrorCode

SEEDS = range(campaign_size("SEALOG_RECOVERY_SEEDS", 2, soak=4))


def test_recovered_node_keeps_its_data_and_replicates_it_to_new_nodes():
    cluster = SimRanges(1)
    cluster.create_topic("t", 6)
    writers = written(cluster, "t", 6)
    cluster.whole()
    line = go_on_alone(cluster, 0)
    assert history(cluster.disks[0]) == [line]
    assert "without 1, 2" in line
    assert "lost ranges: none" in line
    cluster.whole()
    for writer in writers:
        assert cluster.read(0, "t", writer.partition)[:2] == (ErrorCode.none, list(writer.acked))
        count = len(writer.acked)
        while len(writer.acked) < count + 2:
            writer.step()
    operator = Operator(cluster)
    for node in (3, 4):
        operator.wants("add", node)
        cluster.come(node, [0])
        operator.finish()
    cluster.run_until(
        lambda: all(
            set(one.replicas) == {0, 3, 4} and not one.target
            for one in cluster.members[3].topics.ranges.values()
        )
    )
    cluster.whole()
    for writer in writers:
        for node in (0, 3, 4):
            assert cluster.read(node, "t", writer.partition)[1][:1] in ([], list(writer.acked)[:1])
    cluster.cut_power(0)
    cluster.controller()
    cluster.whole()
    for writer in writers:
        leader, _ = cluster.leader("t", writer.partition)
        assert cluster.read(leader, "t", writer.partition)[:2] == (ErrorCode.none, list(writer.acked))


def test_recovered_node_without_peers_waits_for_no_election_timeout():
    cluster = SimRanges(1)
    cluster.create_topic("t", 3)
    cluster.whole()
    lose_all_but(cluster, 0)
    recovery_of(cluster, 0).carry_out("today")
    cluster.told[0] = ()
    cluster.start(0)
    serving = []
    when_serving(cluster.members[0], lambda: serving.append(True))
    cluster.run_until(lambda: serving, max_ms=RAFT.election_timeout_ms)
    assert [cluster.leader("t", partition)[0] for partition in range(3)] == [0, 0, 0]
    monitor = cluster.members[0].monitor
    monitor.check()
    # An operator can lower the replication factor of a topic, but not that of the coordinator shards.
    assert {one.subject.split()[0] for one in monitor.problems.active} == {"t"}


def with_the_others_back(others):
    """Recover node 0, then restart the other nodes.

    They are a majority of the old Raft groups, hold later writes, and have added a node that node 0 does not know.
    """
    cluster = SimRanges(2)
    cluster.create_topic("t", 3)
    kept = [dict(one.acked) for one in written(cluster, "t", 3)]
    cluster.whole()
    cluster.cut_power(0)
    cluster.names = (1, 2)
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [1])
    operator.finish()
    # A node that joined later sends heartbeats, and so can learn of its removal, only once it has applied metadata.
    # Without a snapshot that needs a leader of the old group, which may never be elected.
    cluster.controller().metadata.snapshot()
    later = written(cluster, "t", 3)
    cluster.names = (0, 1, 2, 3)
    lose_all_but(cluster, 0)
    recovery_of(cluster, 0).carry_out("today")
    come_back(cluster, 0, others)
    cluster.controller()
    cluster.whole()
    for partition, before in enumerate(kept):
        error, values, _ = cluster.read(0, "t", partition)
        assert error is ErrorCode.none
        assert values == list(before)
        assert not set(values) & set(later[partition].acked)


def test_recovered_node_follows_a_leader_that_joined_while_it_was_down():
    cluster = SimRanges(6)
    cluster.create_topic("t", 3)
    cluster.whole()
    go_on_alone(cluster, 0)
    operator = Operator(cluster)
    for node in (3, 4):
        operator.wants("add", node)
        cluster.come(node, [0])
        operator.finish()
    cluster.run_until(
        lambda: all(len(one.replicas) == 3 for one in cluster.members[0].topics.ranges.values())
    )
    cluster.whole()
    cluster.cut_power(0)
    operator.wants("add", 5)
    cluster.come(5, [3])
    operator.finish()
    cluster.run_until(lambda: cluster.controller().node_id != 5)
    cluster.controller().transfer_leadership(5)
    cluster.run_until(lambda: cluster.members[5].node.controller is not None)
    cluster.start(0)
    cluster.run_until(lambda: cluster.members[0].view.controller() == 5)
    cluster.run_until(lambda: 5 in cluster.members[0].membership.voters())


@pytest.mark.parametrize("others", ["with it", "before it"])
def test_returning_nodes_learn_of_their_removal_and_do_not_undo_the_recovery(others):
    with_the_others_back(others)


def test_planted_acceptance_of_messages_from_lost_nodes_is_detected():
    # The old leader's entries reach the recovered log, whose last term is higher, or the cluster never settles.
    symptoms = r"\d+/\d+ after 10\d\d/|never came true"
    with accepts_messages_from_lost_nodes(), pytest.raises(AssertionError, match=symptoms):
        with_the_others_back("before it")


@pytest.mark.parametrize("seed", SEEDS)
def test_recovery_keeps_fully_replicated_data_and_transactions_stay_atomic(seed):
    run(seed)


@pytest.mark.parametrize("mutant", PLANTED, ids=lambda one: one.mutant.__name__)
def test_planted_recovery_fault_is_detected(mutant):
    behind = LAGGING.get(mutant.mutant, random_groups)
    must_be_found(partial(run, behind=behind), mutant.mutant, mutant.first_seed, WITHIN)


def alone_with_some_lost():
    """Write to ranges with one replica each. Return (cluster, writers, partitions on node 0, other partitions)."""
    cluster = SimRanges(7)
    cluster.create_topic("t", 6, factor=1)
    writers = written(cluster, "t", 6)
    transactor = Transactor(cluster, "x", "t", PARTITIONS, 2)
    transactor.run(True)
    for partition in PARTITIONS:
        list(transactor.write(partition, [f"open-{partition}".encode()]))
    cluster.whole()
    ranges = topic_ranges(cluster.members[0]).values()
    here = [n for one in ranges if one.replicas == (0,) for n in range(one.first, one.last + 1)]
    lost = [n for n in PARTITIONS if n not in here]
    assert here
    assert lost
    return cluster, writers, here, lost


def test_lost_ranges_stay_leaderless_while_the_others_are_served():
    cluster, writers, here, lost = alone_with_some_lost()
    line = go_on_alone(cluster, 0)
    assert all(f"t {n}" in line or f"{n - 1}-{n}" in line or f"{n}-{n + 1}" in line for n in lost)
    again = [Transactor(cluster, name, "t", here, 2) for name in ("x", "y")]
    for one in again:
        one.run(True)
        one.run(False)
    cluster.run_until(lambda: not headers(cluster))
    for partition in here:
        values, stable, high_watermark = read_committed(cluster, 0, "t", partition)
        assert stable == high_watermark
        assert values[: len(writers[partition].acked)] == list(writers[partition].acked)
        assert f"open-{partition}".encode() not in values
    assert all(cluster.leader("t", partition)[0] == -1 for partition in lost)
    # The surviving ranges move to a new node. The lost ranges do not block the drain.
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [0])
    operator.finish()
    cluster.drain(0)
    cluster.run_until(
        lambda: all(one.lost or one.replicas == (3,) for one in topic_ranges(cluster.members[3]).values())
    )


def test_second_recovery_can_replace_lost_ranges_with_empty_ones():
    cluster, writers, here, lost = alone_with_some_lost()
    go_on_alone(cluster, 0)
    cluster.cut_power(0)
    recovery_of(cluster, 0, replace_lost=True).carry_out("later")
    cluster.start(0)
    cluster.controller()
    cluster.run_until(lambda: all(cluster.leader("t", partition)[0] == 0 for partition in PARTITIONS))
    epochs = {partition: cluster.leader("t", partition)[1] for partition in PARTITIONS}
    assert min(epochs[partition] for partition in lost) > 1000
    cluster.run_until(lambda: not any(one.lost for one in cluster.members[0].topics.ranges.values()))
    cluster.whole()
    for partition in lost:
        assert cluster.read(0, "t", partition)[:2] == (ErrorCode.none, [])
    for partition in here:
        assert cluster.read(0, "t", partition)[1][:1] == list(writers[partition].acked)[:1]
    transactor = Transactor(cluster, "y", "t", PARTITIONS, 1)
    transactor.run(True)
    check([transactor], all_seen(cluster))


def test_prepared_transaction_with_a_lost_range_is_aborted():
    cluster = SimRanges(7)
    cluster.create_topic("t", 6, factor=1)
    transactor = Transactor(cluster, "x", "t", PARTITIONS, 2)
    list(transactor.begin())
    for partition in PARTITIONS:
        list(transactor.write(partition, [b"prepared"]))
    cluster.move_coordinator("x", 0)
    store = cluster.shard_of("x").store
    client = cluster.client(0)
    client.send(
        ApiKey.END_TXN,
        5,
        transactional_id="x",
        producer_id=transactor.producer_id,
        producer_epoch=transactor.epoch,
        committed=True,
    )

    def is_prepared():
        found = [
            one for one in cluster.shard_of("x").coordinator.table if one.state in ("PREPARING", "COMMITTED")
        ]
        return any(one.lsn <= store.durable_lsn for one in found)

    cluster.run_until(is_prepared)
    here = [n for n in PARTITIONS if cluster.leader("t", n)[0] == 0]
    go_on_alone(cluster, 0)
    again = Transactor(cluster, "x", "t", here, 2)
    again.run(True)
    for partition in here:
        values, stable, high_watermark = read_committed(cluster, 0, "t", partition)
        assert (stable, b"prepared" in values) == (high_watermark, False)


@pytest.mark.parametrize("behind", ["metadata", "range"])
def test_range_that_was_being_split_is_served_after_recovery(behind):
    """The survivor has only one half of the split: the end of the range's log, or the records of the child ranges."""
    cluster = SimRanges(9)
    cluster.create_topic("t", 6)
    writers = written(cluster, "t", 6)
    cluster.whole()
    controller = cluster.controller().node_id
    left = next(node for node in cluster.names if node != controller)
    topic = cluster.members[left].topics.get("t")
    group, first = next(
        (group, last - 1) for group, last in topic.groups if cluster.leader("t", last)[0] != left
    )
    silent = METADATA_GROUP if behind == "metadata" else group
    cluster.lost = lambda node, number, message: (
        (message.target, number) == (left, silent) and isinstance(message, AppendRequest)
    )
    assert layout(cluster, "split", "t", at=(first + 1,)).changed
    cluster.advance(500)
    replica = cluster.members[left].replica_manager.replica_of(group)
    assert replica.is_retiring == (behind == "metadata")
    assert (len(topic_ranges(cluster.members[left])) > 3) == (behind == "range")
    go_on_alone(cluster, left)
    cluster.run_until(lambda: all(cluster.leader("t", partition)[0] == left for partition in PARTITIONS))
    for writer in writers:
        count = len(writer.acked)
        while len(writer.acked) < count + 2:
            writer.step()
        assert cluster.read(left, "t", writer.partition)[1] == list(writer.acked)
    cluster.run_until(lambda: not any(one.becomes for one in cluster.members[left].topics.ranges.values()))
    cluster.whole()


def test_recovery_refuses_unsuitable_data_directories():
    cluster = SimRanges(3)
    cluster.create_topic("t", 3)
    cluster.whole()
    for node in cluster.names:
        cluster.cut_power(node)
        cluster.disks[node] = cluster.disks[node].crash(node)

    def refused(disk):
        with pytest.raises(CannotRecover) as error:
            Recovery(disk, NOW_MS, 1)
        return str(error.value)

    assert "not a sealog data directory" in refused(SimDisk(cluster.scheduler, flush_delay_ms=1.0))
    empty = SimDisk(cluster.scheduler, flush_delay_ms=1.0)
    claim(empty, 7)
    assert "never taken part" in refused(empty)
    mark_removed(cluster.disks[0])
    assert "was removed" in refused(cluster.disks[0])
    recovery_of(cluster, 2).carry_out("today")
    assert "the only member already" in refused(cluster.disks[2])


def contents(disk, path=""):
    found = {}
    for name in disk.list(path):
        below = f"{path}/{name}" if path else name
        try:
            found |= contents(disk, below)
        except NotADirectoryError:
            found[below] = disk.content(below)
    return found


def test_inspection_does_not_modify_the_data_directory():
    cluster = SimRanges(4)
    cluster.create_topic("t", 3)
    written(cluster, "t", 3)
    cluster.whole()
    lose_all_but(cluster, 1)
    before = contents(cluster.disks[1])
    recovery = recovery_of(cluster, 1)
    assert contents(cluster.disks[1]) == before
    assert len(recovery.found.replicas) == 3 + 3  # the topic's and the shards'


def test_interrupted_recovery_blocks_startup_until_it_is_run_again():
    """The power is cut at each write, flush and rename in turn."""
    cluster = SimRanges(5)
    cluster.create_topic("t", 3)
    writers = written(cluster, "t", 3)
    cluster.whole()
    lose_all_but(cluster, 0)
    whole = cluster.disks[0]
    steps = 0
    while True:
        steps += 1
        tried, whole = whole.crash(1, keep="all"), whole.crash(1, keep="all")
        tried.stop_after(steps)
        try:
            Recovery(tried, NOW_MS, 1).carry_out("today")
            break
        except PowerCut:
            cluster.disks[0] = tried.crash(steps)
        if cluster.disks[0].exists(RECOVERING):
            with pytest.raises(Fatal, match="was interrupted"):
                cluster.start(0)
            recovery_of(cluster, 0).carry_out("again")
        else:
            with contextlib.suppress(CannotRecover):  # the first run had already finished
                recovery_of(cluster, 0).carry_out("again")
        assert not any(one.damaged for one in check_directory(cluster.disks[0]))
        assert Metadata(cluster.disks[0]).members == Membership(frozenset({0}))
        if steps % 9 == 0:
            cluster.start(0)
            cluster.controller()
            cluster.whole()
            for writer in writers:
                assert cluster.read(0, "t", writer.partition)[1] == list(writer.acked)
            cluster.cut_power(0)
    assert steps > 30
