"""A node whose data directory is wiped or stale is rebuilt from its peers, and has no say before that."""

from __future__ import annotations

from typing import Any

import pytest

from broker.app.cluster_membership import LISTEN_MS
from broker.metadata.data_directory import METADATA_DIRECTORY
from broker.metadata.fatal import Fatal
from broker.monitoring.problems import Kind
from broker.peers.membership import CommitIndexRequest
from broker.replicas.raft.damaged_files import DAMAGED
from broker.replicas.raft.loss_record import INTERVAL_MS, LossRecord
from broker.replicas.raft.metadata_group import METADATA_GROUP
from raftish.core.messages import AppendResponse, PreVoteResponse, VoteRequest, VoteResponse
from storage.segment.format import HEADER_BLOCK_BYTES
from tests.simulation.cluster.harness.sim_ranges import Operator, SimRanges, Writer, values_in, write_more
from tests.simulation.cluster.harness.sim_reshapes import layout
from tests.support.campaigns import campaign_size
from tests.support.peer_messages import peer_message
from tests.support.sim.world import nothing_is_lost
from wire.apis import ApiKey
from wire.errors import ErrorCode


def cluster_with_records(
    *, seed: int = 1, nodes: int = 3, factor: int = 3, partitions: int = 1, **config: Any
) -> tuple[SimRanges, Writer]:
    cluster = SimRanges(seed, nodes=nodes, repair_damaged_replicas=True, segment_bytes=1 << 14, **config)
    cluster.run_until(lambda: len(cluster.controller().node.controller.node_views()) == nodes)
    cluster.advance(500)
    assert cluster.create_topic("t", partitions, factor).error_code is ErrorCode.none
    writer = Writer(cluster, "t", 0)
    write_more([writer], 20)
    cluster.whole()
    return cluster, writer


def group_of(cluster: SimRanges) -> int:
    topics = cluster.controller().topics
    return topics.group_of(topics.get("t").partitions[0])


def roles(cluster: SimRanges) -> list[int]:
    """The leader of the first partition, and then its followers."""
    leader = cluster.leader("t", 0)[0]
    return [leader, *(set(cluster.controller().topics.ranges[group_of(cluster)].replicas) - {leader})]


def problems(cluster: SimRanges, node: int) -> dict[Kind, str]:
    found = cluster.members[node]._probe.faults()
    return {one.kind: one.message for one in found if one.kind is not Kind.DATA_REPAIRED}


def wait_until_rebuilt(cluster: SimRanges) -> None:
    cluster.run_until(
        lambda: all(one.has_started and not problems(cluster, node) for node, one in cluster.members.items())
    )


def assert_nothing_is_lost(cluster: SimRanges, writer: Writer) -> None:
    wait_until_rebuilt(cluster)
    write_more([writer], 1)
    cluster.whole()
    expected = sorted(writer.acked, key=writer.acked.__getitem__)
    for node in set(roles(cluster)).intersection(cluster.members):
        partition = cluster.members[node].topics.get("t").partitions[0]
        stored = partition.fetch(0, read_committed=False, max_bytes=1 << 26, at_least_one=True)
        assert values_in(b"".join(stored.records), 0) == expected, f"node {node}"


def backup_then_write(cluster: SimRanges, writer: Writer, node: int) -> Any:
    """Return a copy of the running node's disk that is more than one generation old."""
    backup = cluster.disks[node].backup()
    write_more([writer], 5)
    cluster.advance(INTERVAL_MS + 1_000)
    return backup


@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("loss", ["wiped", "stale"])
def test_a_node_is_rebuilt_and_then_carries_the_quorum(loss: str, role: int) -> None:
    cluster, writer = cluster_with_records()
    node = roles(cluster)[role]
    backup = backup_then_write(cluster, writer, node) if loss == "stale" else None
    assert cluster.create_topic("later", 1).error_code is ErrorCode.none
    cluster.replace_disk(node, backup)
    cluster.run_until(lambda: Kind.REPLICA_REBUILDING in problems(cluster, node))
    assert_nothing_is_lost(cluster, writer)
    assert not LossRecord(cluster.disks[node]).content.has_lost_replicas
    cluster.run_until(lambda: cluster.members[node].rebuilds.recent_repair)
    assert [one for one, member in cluster.members.items() if member.rebuilds.recent_repair] == [node]
    cluster.cut_power((node + 1) % 3)
    write_more([Writer(cluster, "later", 0)], 1)
    assert_nothing_is_lost(cluster, writer)


def test_a_wiped_node_reports_its_rebuild_until_its_ranges_are_rebuilt_too(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster, writer = cluster_with_records()
    node, finished = roles(cluster)[1], "waiting for a rebuild any more"
    # The node creates its range replicas only after the answer to this request.
    cluster.lost = lambda source, group, message: isinstance(peer_message(message), CommitIndexRequest)
    cluster.replace_disk(node, None)
    rebuilds = cluster.members[node].rebuilds
    cluster.run_until(lambda: rebuilds.groups)
    cluster.run_until(lambda: not rebuilds.groups)
    cluster.advance(1_000)
    assert group_of(cluster) not in cluster.members[node].replica_manager.hosted
    assert finished not in caplog.text
    assert Kind.REPLICA_REBUILDING in problems(cluster, node)

    cluster.lost = nothing_is_lost
    cluster.run_until(lambda: finished in caplog.text)
    assert not problems(cluster, node)
    cluster.cut_power(roles(cluster)[0])
    assert_nothing_is_lost(cluster, writer)


def test_new_ranges_with_one_replica_avoid_a_wiped_node_that_would_take_them_for_lost() -> None:
    cluster, _ = cluster_with_records()
    node = (cluster.controller().node_id + 1) % 3
    cluster.lost = lambda source, group, message: (
        source == node and isinstance(peer_message(message), CommitIndexRequest)
    )
    cluster.replace_disk(node)
    cluster.run_until(lambda: cluster.members[node].rebuilds.awaits_metadata)
    cluster.advance(500)
    assert cluster.create_topic("u", 3, 1).error_code is ErrorCode.none
    cluster.lost = nothing_is_lost
    wait_until_rebuilt(cluster)


@pytest.mark.parametrize("loss", ["wiped", "stale"])
def test_the_node_neither_votes_nor_acknowledges_while_the_only_other_copy_is_down(loss: str) -> None:
    cluster, writer = cluster_with_records()
    leader, node, behind = roles(cluster)
    backup = backup_then_write(cluster, writer, node) if loss == "stale" else None
    cluster.cut_power(behind)
    write_more([writer], 3)
    cluster.cut_power(leader)
    cluster.start(behind)
    sent: list[Any] = []
    cluster.lost = lambda source, group, message: source == node and sent.append(message)
    cluster.replace_disk(node, backup)
    cluster.advance(3_000)
    cluster.cut_power(node)
    cluster.start(node)
    cluster.advance(3_000)
    assert sent
    kinds = AppendResponse | PreVoteResponse | VoteRequest | VoteResponse
    assert [message for message in sent if isinstance(message, kinds)] == []
    assert f"node {leader} does not answer" in problems(cluster, node)[Kind.REPLICA_REBUILDING]
    cluster.start(leader)
    assert_nothing_is_lost(cluster, writer)


def test_a_copy_of_a_stopped_node_is_detected_after_all_nodes_have_restarted() -> None:
    cluster, writer = cluster_with_records()
    cluster.cut_power(2)
    backup = cluster.disks[2].backup()
    cluster.start(2)
    write_more([writer], 5)
    cluster.advance(1_000)
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.disks[2] = backup
    cluster.heal()
    cluster.run_until(lambda: METADATA_GROUP in cluster.members[2].rebuilds.groups)
    assert_nothing_is_lost(cluster, writer)


def test_a_copy_of_the_current_generation_is_detected_by_the_leader_of_a_range() -> None:
    cluster, writer = cluster_with_records()
    node, group = roles(cluster)[1], group_of(cluster)
    backup = cluster.disks[node].backup()
    write_more([writer], 5)
    cluster.whole()
    cluster.replace_disk(node, backup)
    cluster.run_until(lambda: group in cluster.members[node].rebuilds.groups)
    assert not LossRecord(cluster.disks[node]).content.has_lost_replicas
    assert_nothing_is_lost(cluster, writer)


def test_a_stale_node_stops_if_repair_is_off() -> None:
    cluster = SimRanges(1)
    cluster.controller()
    backup = cluster.disks[2].backup()
    cluster.advance(INTERVAL_MS + 1_000)
    cluster.replace_disk(2, backup)
    for _ in range(5):  # A supervisor restarts it, and every start raises the generation.
        cluster.scheduler.run_until(lambda: bool(cluster.fatal), max_ms=1_000)
        assert "is an older copy" in str(cluster.fatal[0])
        cluster.cut_power(2)
        cluster.fatal.clear()
        cluster.start(2)


def test_a_node_without_its_metadata_log_does_not_start_if_repair_is_off() -> None:
    """It would vote for a controller that lacks the entries which this node had acknowledged."""
    cluster = SimRanges(1)
    assert cluster.create_topic("t", 1).error_code is ErrorCode.none
    cluster.cut_power(2)
    disk = cluster.disks[2]
    for name in disk.list(METADATA_DIRECTORY):
        disk.remove(f"{METADATA_DIRECTORY}/{name}")
    disk.flush_dir(METADATA_DIRECTORY)
    for _ in range(2):  # The first attempt must leave no empty log behind.
        with pytest.raises(Fatal, match="raft/metadata are missing"):
            cluster.start(2)


def test_a_data_directory_of_another_cluster_is_not_rebuilt() -> None:
    other, _ = cluster_with_records(seed=2)
    cluster, _ = cluster_with_records()
    cluster.replace_disk(2, other.disks[2].backup())
    cluster.scheduler.run_until(lambda: bool(cluster.fatal))
    assert "another cluster" in str(cluster.fatal[0])


def test_a_node_that_was_added_later_is_rebuilt() -> None:
    cluster, writer = cluster_with_records()
    operator = Operator(cluster)
    operator.wants("add", 3)
    cluster.come(3, [1])
    operator.wants("remove", 0)
    operator.finish()
    cluster.whole()
    assert 3 in roles(cluster)
    cluster.replace_disk(3)
    cluster.run_until(lambda: bool(cluster.members[3].rebuilds.groups))
    assert_nothing_is_lost(cluster, writer)


def give_three_replicas(cluster: SimRanges) -> None:
    member = cluster.controller()
    placement = member.node.controller.layouts
    placement.set_replication_factor(member.topics.get("t"), 3, lambda error: None)
    cluster.run_until(lambda: all(len(one.replicas) == 3 for one in member.topics.ranges.values()))
    cluster.whole()


def grown_cluster() -> tuple[SimRanges, Writer, Any]:
    """Also returns a backup of node 0 from when it was alone."""
    cluster, writer = cluster_with_records(nodes=1, factor=1)
    backup = cluster.disks[0].backup()
    operator = Operator(cluster)
    for node in (1, 2):
        operator.wants("add", node)
        cluster.come(node, [0])
        operator.finish()
    give_three_replicas(cluster)
    write_more([writer], 1)
    cluster.advance(INTERVAL_MS + 1_000)
    return cluster, writer, backup


def leads_any(cluster: SimRanges, node: int) -> bool:
    return any(group.raft.is_leader for group in cluster.members[node].host.groups.values())


@pytest.mark.parametrize("peers", [(0,), (0, 1, 2)])
def test_the_first_node_of_a_cluster_that_has_grown_is_rebuilt(peers: tuple[int, ...]) -> None:
    """Its empty metadata log begins with a membership in which it is alone."""
    cluster, writer, _ = grown_cluster()
    cluster.told[0] = peers
    cluster.replace_disk(0)
    assert_nothing_is_lost(cluster, writer)


@pytest.mark.parametrize(("peers", "isolated_ms"), [((0,), LISTEN_MS - 1_000), ((0, 1, 2), 2 * LISTEN_MS)])
def test_a_backup_from_before_the_cluster_grew_is_refused_before_it_leads(
    peers: tuple[int, ...], isolated_ms: int
) -> None:
    cluster, _, backup = grown_cluster()
    cluster.told[0] = peers
    cluster.isolate(0)
    cluster.replace_disk(0, backup)
    cluster.advance(isolated_ms)
    cluster.heal()
    cluster.scheduler.advance(LISTEN_MS)
    assert not leads_any(cluster, 0)
    assert "when this node was the only voter" in str(cluster.fatal[0])


def test_a_backup_that_has_run_as_a_single_broker_is_not_let_into_the_grown_cluster() -> None:
    cluster, _, backup = grown_cluster()
    cluster.told[0] = ()
    cluster.isolate(0)
    cluster.replace_disk(0, backup)
    cluster.run_until(lambda: leads_any(cluster, 0))
    cluster.cut_power(0)
    del cluster.told[0]
    cluster.heal()
    cluster.scheduler.run_until(lambda: bool(cluster.fatal), max_ms=LISTEN_MS)
    assert "Start the node with an empty data directory" in str(cluster.fatal[0])


@pytest.mark.parametrize("age_ms", [0, INTERVAL_MS + 1_000], ids=["same generation", "older generation"])
def test_a_backup_from_when_a_range_had_one_replica_does_not_elect_itself(age_ms: int) -> None:
    cluster, writer = cluster_with_records(factor=1)
    (node,), group = roles(cluster), group_of(cluster)
    cluster.controller().metadata.snapshot()  # so that the restored node opens the replica at once
    generations = cluster.members[node].membership.generations
    generation = generations.report().current
    cluster.run_until(lambda: generations.report().current > generation)
    backup = cluster.disks[node].backup()
    write_more([writer], 5)
    give_three_replicas(cluster)
    cluster.advance(age_ms)
    assert (generations.report().current > generation + 1) == bool(age_ms)
    cluster.lost = lambda source, number, message: number == group
    cluster.isolate(node)
    cluster.replace_disk(node, backup)
    cluster.advance(500)
    assert group in cluster.members[node].host.groups
    assert not leads_any(cluster, node)
    cluster.heal()
    cluster.advance(500)
    assert not cluster.members[node].host.groups[group].raft.is_leader
    cluster.lost = nothing_is_lost
    assert_nothing_is_lost(cluster, writer)


def test_a_rebuild_does_not_claim_to_wait_for_a_removed_node_in_its_peers() -> None:
    cluster, _ = cluster_with_records(nodes=4)
    operator = Operator(cluster)
    operator.wants("remove", 3)
    operator.finish()
    cluster.whole()
    cluster.replace_disk(0)
    messages: set[str] = set()

    def is_rebuilt() -> bool:
        found = problems(cluster, 0)
        messages.update(found.values())
        return cluster.members[0].has_started and not found

    cluster.run_until(is_rebuilt)
    assert messages
    assert not [one for one in messages if "node 3" in one]


def test_a_wiped_node_gets_the_children_of_a_split_and_a_metadata_snapshot() -> None:
    cluster, writer = cluster_with_records(partitions=12, snapshot_log_bytes=1 << 10)
    layout(cluster, "split", "t", at=(1,))
    write_more([writer], 5)
    cluster.whole()
    assert cluster.controller().topics.ranges[group_of(cluster)].parents
    cluster.replace_disk(1)
    assert_nothing_is_lost(cluster, writer)


def test_two_wiped_nodes_of_three_report_the_loss_and_elect_nobody() -> None:
    cluster, _ = cluster_with_records()
    cluster.replace_disk(0)
    cluster.replace_disk(1)
    cluster.run_until(lambda: all(Kind.REPLICA_LOST in problems(cluster, node) for node in (0, 1)))
    cluster.advance(3_000)
    assert not any(
        group.raft.is_leader for one in cluster.members.values() for group in one.host.groups.values()
    )


def test_two_wiped_nodes_of_five_are_rebuilt() -> None:
    cluster, writer = cluster_with_records(nodes=5, factor=5, default_replication_factor=5)
    for node in roles(cluster)[:2]:
        cluster.replace_disk(node)
    assert_nothing_is_lost(cluster, writer)


def flip(cluster: SimRanges, node: int, directory: str, suffix: str, position: int) -> None:
    disk = cluster.disks[node]
    path = next(f"{directory}/{name}" for name in disk.list(directory) if name.endswith(suffix))
    disk.overwrite(path, position, bytes([disk.content(path)[position] ^ 1]))


def lose_replica(cluster: SimRanges, node: int, loss: str, group: int | None = None) -> None:
    directory = cluster.members[node].replica_manager.replica_of(group or group_of(cluster)).directory
    if loss == "wiped":
        cluster.replace_disk(node)
        return
    cluster.cut_power(node)
    disk = cluster.disks[node] = cluster.disks[node].backup()
    if loss == "damaged":
        flip(cluster, node, directory, ".seg", 20)
    else:
        for name in disk.list(directory):
            disk.remove(f"{directory}/{name}")
        disk.remove_dir(directory)
    cluster.replace_disk(node, disk.backup())


@pytest.mark.parametrize(("factor", "loss"), [(2, "wiped"), (2, "damaged"), (2, "missing"), (3, "missing")])
def test_a_replica_is_rebuilt_from_the_surviving_copies(factor: int, loss: str) -> None:
    cluster, writer = cluster_with_records(factor=factor)
    node = roles(cluster)[0]
    lose_replica(cluster, node, loss)
    cluster.run_until(lambda: bool(problems(cluster, node)))
    assert_nothing_is_lost(cluster, writer)
    cluster.run_until(lambda: not cluster.disks[node].exists(DAMAGED))


def test_two_damaged_replicas_of_two_keep_their_files() -> None:
    cluster, _ = cluster_with_records(factor=2)
    nodes = roles(cluster)
    for node in nodes:
        lose_replica(cluster, node, "damaged")
    cluster.advance(4_000)
    for node in nodes:
        assert list(problems(cluster, node)) == [Kind.REPLICA_DAMAGED]
        assert not cluster.disks[node].exists(DAMAGED)


@pytest.mark.parametrize("loss", ["wiped", "damaged", "missing"])
def test_the_loss_of_the_only_replica_is_reported_and_no_empty_log_is_served(loss: str) -> None:
    cluster, _ = cluster_with_records(factor=1)
    (node,) = roles(cluster)
    lose_replica(cluster, node, loss)
    cluster.run_until(lambda: list(problems(cluster, node)) == [Kind.REPLICA_LOST])
    assert "range t 0" in problems(cluster, node)[Kind.REPLICA_LOST]
    cluster.advance(3_000)
    assert cluster.fetch(node, "t", 0, 0).error_code is not ErrorCode.none
    assert cluster.create_topic("other", 1).error_code is ErrorCode.none
    cluster.send(cluster.controller().node_id, ApiKey.DELETE_TOPICS, 4, topic_names=("t",), timeout=30_000)
    cluster.run_until(lambda: not problems(cluster, node))


@pytest.mark.parametrize("damaged", ["header", "entry"])
def test_damaged_metadata_is_rebuilt_and_the_ranges_are_kept(damaged: str) -> None:
    cluster, writer = cluster_with_records()
    node, group = cluster.controller().node_id, group_of(cluster)
    cluster.controller().metadata.snapshot()
    cluster.advance(200)
    cluster.cut_power(node)
    if damaged == "header":
        flip(cluster, node, METADATA_DIRECTORY, "01.seg", 3)
    else:
        flip(cluster, node, METADATA_DIRECTORY, "01.seg", HEADER_BLOCK_BYTES + 60)
    cluster.start(node)
    assert set(cluster.members[node].rebuilds.groups) == {METADATA_GROUP}
    assert cluster.disks[node].list(DAMAGED)
    assert_nothing_is_lost(cluster, writer)
    cluster.cut_power((node + 1) % 3)
    assert cluster.create_topic("other", 1, 2).error_code is ErrorCode.none
    assert group in cluster.members[node].replica_manager.hosted


@pytest.mark.parametrize("seed", range(campaign_size("SEALOG_REBUILD_SEEDS", 2, soak=40)))
def test_no_acknowledged_record_is_lost_when_wipes_meet_other_faults(seed: int) -> None:
    """Any node may be wiped once the last rebuild is over, and any node may lose power or be cut off at any time."""
    cluster, writer = cluster_with_records(seed=seed, factor=3 - seed % 2)
    rng, wipes = cluster.rng, 0
    for _ in range(100):
        writer.step()
        is_whole = len(cluster.members) == 3 and all(
            one.has_started and not one.rebuilds.groups for one in cluster.members.values()
        )
        fault = rng.random()
        if is_whole and fault > 0.6:
            cluster.replace_disk(rng.choice(cluster.names))
            wipes += 1
        elif fault < 0.08 and len(cluster.members) > 1:
            cluster.cut_power(rng.choice(list(cluster.members)))
        elif fault < 0.12:
            cluster.isolate(rng.choice(cluster.names))
        elif fault < 0.45:
            cluster.heal()
        cluster.advance(rng.choice((0, 50, 300)))
    cluster.heal()
    assert wipes
    assert_nothing_is_lost(cluster, writer)


@pytest.mark.parametrize("tail", ["flipped", "zeroed", "unfinished"])
def test_after_a_process_restart_a_damaged_last_entry_is_told_from_an_unfinished_one(tail: str) -> None:
    cluster, writer = cluster_with_records(factor=1)
    (node,) = roles(cluster)
    replica = cluster.members[node].replica_manager.replica_of(group_of(cluster))
    disk = cluster.disks[node]
    while max(writer.acked, key=writer.acked.__getitem__) not in disk.content(replica.active.path):
        write_more([writer], 1)  # The last write has rolled the segment.
        cluster.whole()
    path, end = replica.active.path, replica.active.end
    cluster.cut_power(node)
    if tail == "unfinished":
        disk.overwrite(path, end, b"the start of an entry")
    else:
        disk.overwrite(path, end - 4, b"\xff" if tail == "flipped" else bytes(4))
    cluster.start(node, reboot=False)
    if tail != "unfinished":
        cluster.run_until(lambda: Kind.REPLICA_LOST in problems(cluster, node))
        assert "was durable up to" in problems(cluster, node)[Kind.REPLICA_LOST]
    else:
        cluster.whole()
        assert cluster.members[node].replica_manager.replica_of(group_of(cluster)).leads
        assert not problems(cluster, node)
