"""Basic tests of the simulated cluster: leadership, restarts and faults.

SEALOG_RANGES_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

from contextlib import ExitStack
from unittest.mock import patch

import pytest

from broker.metadata.fatal import Fatal
from broker.metadata.records import directory
from broker.peers.ranges import LeaderChanges
from tests.simulation.cluster.harness.sim_ranges import (
    SimRanges,
    Writer,
    topic_leaderships,
    topic_ranges,
    topic_replicas,
)
from tests.support.campaigns import campaign_size
from tests.support.sim.disk import SimDisk
from wire.apis import ApiKey
from wire.errors import ErrorCode

SEEDS = range(campaign_size("SEALOG_RANGES_SEEDS", 3, soak=6))


def written(cluster, topic, partitions, count=3):
    writers = [Writer(cluster, topic, partition) for partition in range(partitions)]
    for writer in writers:
        while len(writer.acked) < count:
            writer.step()
    return writers


def test_new_topic_has_one_range_led_by_each_node():
    cluster = SimRanges(1)
    assert cluster.create_topic("t", 6).error_code is ErrorCode.none
    for node in cluster.names:
        cluster.run_until(lambda: all(cluster.leader("t", n, asking=node)[0] >= 0 for n in range(6)))  # noqa: B023
    leaders = [cluster.leader("t", partition) for partition in range(6)]
    assert sorted({node for node, _ in leaders}) == [0, 1, 2]
    assert len({leaders[0], leaders[2], leaders[4]}) == 3
    assert leaders[0] == leaders[1]
    writers = written(cluster, "t", 6)
    for writer, (leader, epoch) in zip(writers, leaders, strict=True):
        error, values, high_watermark = cluster.read(leader, "t", writer.partition)
        assert error is ErrorCode.none
        assert values == sorted(writer.acked, key=writer.acked.get)
        assert high_watermark == len(values)
        partition = cluster.members[leader].topics.get("t").partitions[writer.partition]
        assert partition.epochs == [(epoch, 0)]
        assert partition.log.term == cluster.members[leader].view.leadership(partition).epoch == epoch


def test_follower_refuses_requests_that_need_the_leader():
    cluster = SimRanges(2)
    cluster.create_topic("t", 1)
    written(cluster, "t", 1)
    leader, epoch = cluster.leader("t", 0)
    other = next(node for node in cluster.names if node != leader)
    assert cluster.read(other, "t", 0)[0] is ErrorCode.not_leader_or_follower
    fields = {"replica_id": -1, "isolation_level": 0}
    wanted = {"partition_index": 0, "current_leader_epoch": -1, "timestamp": -1}
    for node, code in ((other, ErrorCode.not_leader_or_follower), (leader, ErrorCode.none)):
        answer = cluster.ask(
            node, ApiKey.LIST_OFFSETS, 5, **fields, topics=({"name": "t", "partitions": (wanted,)},)
        )
        assert answer.topics[0].partitions[0].error_code is code
    assert answer.topics[0].partitions[0].offset >= 3
    assert answer.topics[0].partitions[0].leader_epoch == epoch
    asked = {"partition": 0, "current_leader_epoch": -1, "leader_epoch": epoch}
    for node, code in ((other, ErrorCode.not_leader_or_follower), (leader, ErrorCode.none)):
        answer = cluster.ask(
            node,
            ApiKey.OFFSET_FOR_LEADER_EPOCH,
            3,
            replica_id=-1,
            topics=({"topic": "t", "partitions": (asked,)},),
        )
        assert answer.topics[0].partitions[0].error_code is code


def test_acknowledged_writes_survive_a_power_cut_of_all_nodes():
    cluster = SimRanges(3)
    cluster.create_topic("t", 4)
    writers = written(cluster, "t", 4, count=30)
    before = [cluster.leader("t", partition)[1] for partition in range(4)]
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    cluster.controller()
    cluster.whole()
    for writer in writers:
        leader, epoch = cluster.leader("t", writer.partition)
        assert epoch > before[writer.partition]
        values = cluster.read(leader, "t", writer.partition)[1]
        assert {value: values.index(value) for value in writer.acked} == writer.acked
        while not writer.step():
            pass
    assert any(len(topic_replicas(one)) == 3 for one in cluster.members.values())


def test_restarted_node_creates_new_replicas_and_removes_deleted_ones():
    cluster = SimRanges(4)
    cluster.create_topic("old", 3)
    written(cluster, "old", 3)
    away = next(node for node in cluster.names if cluster.members[node].node.controller is None)
    groups = list(topic_ranges(cluster.members[away]))
    cluster.cut_power(away)
    answer = None
    while answer is None:
        answer = cluster.ask(
            cluster.controller().node_id,
            ApiKey.DELETE_TOPICS,
            4,
            topic_names=("old",),
            timeout=1000,
        )
    assert answer.responses[0].error_code is ErrorCode.none
    assert cluster.create_topic("new", 3).error_code is ErrorCode.none
    writers = written(cluster, "new", 3)
    cluster.heal()
    cluster.whole()
    cluster.run_until(lambda: not any(cluster.disks[away].list(directory(group)) for group in groups))
    member = cluster.members[away]
    assert set(member.replica_manager.hosted) == set(member.topics.ranges)
    assert not set(groups) & set(member.consensus.hard_states.groups)
    for writer in writers:
        partition = member.topics.get("new").partitions[writer.partition]
        assert partition.high_watermark == len(writer.acked)


def test_starting_node_never_reports_an_existing_topic_as_unknown():
    """A starting node cannot tell from its own metadata log how much of it is committed."""
    cluster = SimRanges(15)
    cluster.create_topic("t", 3)
    written(cluster, "t", 3)
    every = {
        "topics": None,
        "allow_auto_topic_creation": False,
        "include_cluster_authorized_operations": False,
        "include_topic_authorized_operations": False,
    }
    wanted = {"partition_index": 0, "current_leader_epoch": -1, "timestamp": -1}
    offsets = {"replica_id": -1, "isolation_level": 0, "topics": ({"name": "t", "partitions": (wanted,)},)}
    answered = 0
    for node in cluster.names * 3:
        cluster.cut_power(node)
        cluster.run_until(lambda node=node: cluster.controller().node_id != node)
        cluster.start(node)
        early = cluster.members[node]
        assert early.topics.get("t") is None, "the node has not recovered its replicas yet"
        answer = cluster.ask(node, ApiKey.LIST_OFFSETS, 5, **offsets)
        assert answer is None or answer.topics[0].partitions[0].error_code is not (
            ErrorCode.unknown_topic_or_partition
        )
        cluster.cut_power(node)
        cluster.start(node)
        for _ in range(40):
            answer = cluster.ask(node, ApiKey.METADATA, 9, **every)
            if answer is not None:
                answered += 1
                assert [one.name for one in answer.topics] == ["t"]
            cluster.scheduler.advance(3)
        cluster.heal()
    assert answered > 100


def test_range_is_not_deleted_between_applying_its_record_and_notifying_watchers():
    cluster = SimRanges(9)
    cluster.create_topic("t", 3)
    writers = written(cluster, "t", 3)
    cluster.cut_power(0)
    cluster.start(0)
    member = cluster.members[0]
    committed_to = member.metadata.committed_to

    def and_look(index):
        committed_to(index)
        member.membership.directory.tick()

    member.metadata.committed_to = and_look
    cluster.whole()
    assert len(topic_replicas(member)) == 3
    for writer in writers:
        partition = member.topics.get("t").partitions[writer.partition]
        assert partition.high_watermark == len(writer.acked)


def test_leaderships_leave_a_draining_node_and_return_after_undrain():
    cluster = SimRanges(10)
    cluster.create_topic("t", 6)
    writers = written(cluster, "t", 6)
    node = next(one for one in cluster.names if cluster.members[one].node.controller is None)

    def led():
        """Return how many ranges each node leads."""
        return {name: len(topic_leaderships(one)) for name, one in cluster.members.items()}

    assert sorted(led().values()) == [1, 1, 1]
    cluster.drain(node)
    cluster.run_until(lambda: led()[node] == 0 and sorted(led().values()) == [0, 1, 2])
    cluster.whole()
    cluster.drain(node, undo=True)
    # A new leader is not moved for 30 seconds.
    cluster.run_until(lambda: sorted(led().values()) == [1, 1, 1], max_ms=120_000)
    cluster.whole()
    for writer in writers:
        while not writer.step():
            pass
        assert list(writer.acked.values()) == list(range(len(writer.acked)))


def test_consumer_is_redirected_to_a_replica_in_its_rack():
    cluster = SimRanges(11, racks={0: "a", 1: "b", 2: "c"})
    cluster.create_topic("t", 1)
    writer = written(cluster, "t", 1)[0]
    leader, epoch = cluster.leader("t", 0)
    near = next(node for node in cluster.names if node != leader)
    cluster.whole()
    rack = cluster.racks[near]
    assert cluster.read(leader, "t", 0, rack_id=cluster.racks[leader])[1] == list(writer.acked)
    assert cluster.preferred(leader, "t", 0, rack) == near
    error, values, high_watermark = cluster.read(near, "t", 0, rack_id=rack)
    assert error is ErrorCode.none
    assert values == list(writer.acked)
    assert high_watermark == len(values)
    # The follower knows the leader epoch, and rejects fetches with an older or newer one.
    for asked, code in (
        (epoch, ErrorCode.none),
        (epoch - 1, ErrorCode.fenced_leader_epoch),
        (epoch + 1, ErrorCode.unknown_leader_epoch),
    ):
        assert cluster.fetch(near, "t", 0, 0, rack_id=rack, epoch=asked).error_code is code
    # An offset beyond the follower's log may be valid on the leader, so the error is retriable.
    beyond = cluster.fetch(near, "t", 0, len(values) + 1, rack_id=rack)
    assert beyond.error_code is ErrorCode.offset_not_available
    cluster.isolate(near)
    cluster.advance(5000)
    assert cluster.preferred(leader, "t", 0, rack) == -1, "it is away"


def test_node_that_lost_its_data_directory_is_refused_if_repair_is_off():
    cluster = SimRanges(5)
    cluster.create_topic("t", 1)
    cluster.cut_power(2)
    cluster.disks[2] = SimDisk(cluster.scheduler, flush_delay_ms=1.0)
    cluster.start(2)
    cluster.scheduler.run_until(lambda: bool(cluster.fatal))
    assert isinstance(cluster.fatal[0], Fatal)
    assert "another data directory" in str(cluster.fatal[0])
    assert cluster.members[2].membership.group is None


def test_node_with_missing_range_files_refuses_to_start():
    cluster = SimRanges(6)
    cluster.create_topic("t", 1)
    written(cluster, "t", 1)
    group = next(iter(topic_ranges(cluster.members[0])))
    cluster.cut_power(0)
    cluster.disks[0] = cluster.disks[0].crash(1, keep="all")
    for name in cluster.disks[0].list(directory(group)):
        cluster.disks[0].remove(f"{directory(group)}/{name}")
    cluster.disks[0].flush_dir(directory(group))
    cluster.start(0)
    cluster.scheduler.run_until(lambda: bool(cluster.fatal))
    assert "are gone" in str(cluster.fatal[0])


def test_isolated_controller_closes_waiting_connections():
    cluster = SimRanges(7)
    controller = cluster.controller()
    client = cluster.client(controller.node_id)
    cluster.isolate(controller.node_id)
    topic = {"name": "t", "num_partitions": 1, "replication_factor": 1}
    client.send(ApiKey.CREATE_TOPICS, 7, topics=[topic], timeout=30_000)
    cluster.run_until(lambda: client.closed)
    assert not client.answers
    assert controller.node.controller is None
    cluster.heal()
    cluster.controller()


def test_node_that_receives_nothing_from_peers_closes_client_connections():
    cluster = SimRanges(12)
    cluster.create_topic("t", 3)
    written(cluster, "t", 3)
    deaf = cluster.leader("t", 0)[0]
    cluster.cut |= {(other, deaf) for other in cluster.names}
    others = [node for node in cluster.names if node != deaf]
    cluster.run_until(
        lambda: (
            all(cluster.members[node].view.controller() in others for node in others)
            and cluster.members[deaf].view.controller() == -1
        )
    )
    cluster.run_until(
        lambda: all(sum(cluster.leader("t", n, asking=m)[0] in others for m in others) == 2 for n in range(3))
    )
    client = cluster.client(deaf)
    client.send(
        ApiKey.METADATA,
        9,
        topics=({"name": "t"},),
        allow_auto_topic_creation=False,
        include_cluster_authorized_operations=False,
        include_topic_authorized_operations=False,
    )
    assert client.closed, "the node does not know the leader"
    client = cluster.client(deaf)
    client.send(ApiKey.API_VERSIONS, 0)
    assert client.closed, "a client with only this connection would retry forever"
    # No leadership is transferred to a node that can send but not receive.
    cluster.advance(60_000)
    assert not cluster.members[deaf].replica_manager.led()
    cluster.heal()
    cluster.whole()


def test_two_disconnected_nodes_still_learn_each_others_leaderships():
    cluster = SimRanges(13)
    cluster.create_topic("t", 3)
    written(cluster, "t", 3)
    controller = cluster.controller().node_id
    one, two = [node for node in cluster.names if node != controller]
    cluster.cut |= {(one, two), (two, one)}
    cluster.advance(8000)
    told = [[cluster.leader("t", n, asking=node) for n in range(3)] for node in (one, two, controller)]
    assert told[0] == told[1] == told[2]
    assert {one, two} & {node for node, _ in told[0]}
    cluster.heal()
    cluster.whole()


@pytest.mark.parametrize("seed", SEEDS)
def test_no_acknowledged_write_is_lost_under_faults(seed):
    cluster = SimRanges(seed)
    rng = cluster.rng
    cluster.create_topic("t", 4)
    writers = [Writer(cluster, "t", partition) for partition in range(4)]
    changes = 0
    for _ in range(120):
        rng.choice(writers).step()
        if rng.random() < 0.12:
            changes += 1
            what = rng.random()
            if what < 0.4 and len(cluster.members) == 3:
                cluster.cut_power(rng.choice(cluster.names))
            elif what < 0.6:
                cluster.isolate(rng.choice(cluster.names))
            elif what < 0.7:
                cluster.loss = 0.1
            else:
                cluster.heal()
    cluster.heal()
    cluster.controller()
    cluster.whole()
    for writer in writers:
        while writer.waiting is not None or not writer.acked:
            writer.step()
    cluster.whole()
    for writer in writers:
        # A restarted node is named as leader only after it has advertised its client address.
        while (leader := cluster.leader("t", writer.partition)[0]) not in cluster.members:
            cluster.advance(20)
        values = cluster.read(leader, "t", writer.partition)[1]
        assert values == sorted(writer.acked, key=writer.acked.get), f"seed {seed}"
        assert list(range(len(values))) == sorted(writer.acked.values())
        for node in cluster.names:
            partition = cluster.members[node].topics.get("t").partitions[writer.partition]
            assert partition.high_watermark == len(values)
    assert changes


def test_leader_changes_of_many_ranges_are_announced_in_batches():
    cluster = SimRanges(5)
    cluster.create_topic("first", 1)
    with ExitStack() as stack:
        says = [
            stack.enter_context(patch.object(member.rpc, "send", wraps=member.rpc.send))
            for member in cluster.members.values()
        ]
        topics = tuple(
            {"name": f"t{n}", "num_partitions": 3, "replication_factor": 3, "assignments": (), "configs": ()}
            for n in range(60)
        )
        answer = cluster.ask(
            cluster.controller().node_id,
            ApiKey.CREATE_TOPICS,
            7,
            topics=topics,
            timeout=30_000,
            validate_only=False,
        )
        assert {one.error_code for one in answer.topics} == {ErrorCode.none}
        cluster.advance(50)
        sent = [call.args[1] for say in says for call in say.call_args_list]
    told = [message.leaders for message in sent if isinstance(message, LeaderChanges)]
    assert sum(len(words) for words in told) >= 2 * 3 * 60
    assert len(told) < 60


def test_starting_node_advertises_members_that_it_has_not_heard_from():
    """librdkafka drops a broker that the metadata omits, along with all requests in flight to it."""
    cluster = SimRanges(7)
    cluster.create_topic("t", 3)
    away = next(node for node in cluster.names if node != cluster.controller().node_id)
    other = next(node for node in cluster.names if node not in (away, cluster.controller().node_id))
    cluster.cut_power(away)
    cluster.cut |= {(other, away), (away, other)}
    cluster.start(away)
    while (
        answer := cluster.ask(away, ApiKey.METADATA, 12, topics=(), allow_auto_topic_creation=False)
    ) is None:
        cluster.advance(10)
    assert [broker.node_id for broker in answer.brokers] == list(cluster.names)
    assert {(broker.host, broker.port) for broker in answer.brokers} == {
        (f"sim-{node}", 9092) for node in cluster.names
    }
