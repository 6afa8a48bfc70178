"""Cluster components that do no I/O: cluster bootstrap, leader tracking and range assignment."""

from __future__ import annotations

import pytest

from broker.controller.bootstrap import ClusterBootstrap, DataDirectoryLost
from broker.metadata.assignment import assign, replication_factor, split_evenly
from broker.metadata.leaders import Leaders
from broker.metadata.placement import NodeView, Usage
from broker.peers.ranges import LeaderStatus
from wire.errors import ErrorCode, KafkaError

PEERS = (1, 2, 3)


def founding(node, number):
    return ClusterBootstrap(node, PEERS, {node: number})


def tell(source, target):
    state = source.state()
    return target.apply_state(source.node_id, state.founders, state.directory_ids)


def test_bootstrap_completes_when_all_founders_have_exchanged_directory_ids():
    one, two, three = founding(1, 10), founding(2, 20), founding(3, 30)
    assert tell(two, one)
    assert not one.is_done
    assert not tell(two, one), "nothing new"
    assert tell(three, one)
    assert one.is_done
    assert ClusterBootstrap.unpacked(1, one.packed()).directory_ids == {1: 10, 2: 20, 3: 30}
    # A node learns only the sender's directory id from a message, even if the sender knows all of them.
    assert tell(one, two)
    assert not two.is_done
    assert tell(three, two)
    assert two.directory_ids == one.directory_ids


def test_node_with_replaced_data_directory_is_detected():
    one = founding(1, 10)
    tell(founding(2, 20), one)
    tell(founding(3, 30), one)
    again = founding(3, 31)
    assert not tell(again, one), "a founder keeps what it knows"
    assert one.directory_ids[3] == 30
    with pytest.raises(DataDirectoryLost):
        tell(one, again)


def test_data_directory_may_be_replaced_before_bootstrap_completes():
    one = founding(1, 10)
    tell(founding(2, 20), one)
    assert tell(founding(2, 21), one)
    assert one.directory_ids == {1: 10, 2: 21}


def test_bootstrap_ignores_non_founders_and_different_peer_lists():
    one = founding(1, 10)
    assert not one.apply_state(2, (1, 2), {2: 20})
    assert not one.apply_state(4, PEERS, {4: 40})
    assert one.directory_ids == {1: 10}


def status(leader, term, since_ms=0):
    return LeaderStatus(leader, term, (1, 2, 3), (1, 2), since_ms)


def test_leader_report_with_highest_term_wins():
    leaders = Leaders()
    assert leaders.apply_all(1, {16: status(1, 3), 17: status(1, 1)}) == {16, 17}
    assert leaders.apply_all(1, {16: status(1, 3), 17: status(1, 1)}) == set()
    assert leaders.apply_all(2, {16: status(2, 4)}) == {16}
    assert leaders.apply_all(1, {16: status(1, 3), 17: status(1, 1)}) == set(), (
        "a node that is not up to date changes nothing"
    )
    assert (leaders.get(16).leader, leaders.get(16).term) == (2, 4)
    assert leaders.apply_all(1, {}) == {17}
    assert leaders.get(17) is None
    # A node can report other nodes' leadership but cannot withdraw it.
    assert leaders.apply_all(3, {17: status(2, 5), 16: status(2, 4)}) == {17}
    assert leaders.apply_all(3, {}) == set()
    assert leaders.apply_all(2, {17: status(2, 5, since_ms=7), 16: status(2, 4)}) == {17}
    assert leaders.get(17).since_ms == 7
    leaders.forget(17)
    assert leaders.get(17) is None


def test_incremental_leader_changes_leave_other_groups_unchanged():
    leaders = Leaders()
    leaders.apply_all(1, {16: status(1, 3), 17: status(1, 1)})
    assert leaders.apply_changes(1, {18: status(1, 1)}, []) == {18}
    assert leaders.apply_changes(1, {}, [16, 19]) == {16}
    assert leaders.get(16) is None
    assert leaders.apply_changes(2, {17: status(2, 2)}, []) == {17}
    assert leaders.apply_changes(1, {}, [17]) == set(), "another one leads it meanwhile"
    assert [leaders.get(group).leader for group in (17, 18)] == [2, 1]


def test_partitions_are_split_into_even_contiguous_ranges():
    for first in (0, 7):
        for count in range(1, 12):
            for ranges in range(1, 5):
                spans = split_evenly(first, count, ranges)
                assert len(spans) == min(ranges, count)
                assert [n for begin, end in spans for n in range(begin, end + 1)] == list(
                    range(first, first + count)
                )
                sizes = [end - begin + 1 for begin, end in spans]
                assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize("count", range(3, 13))
def test_every_node_leads_one_range_of_each_new_topic(count):
    nodes, usage = [NodeView(node) for node in range(count)], Usage()
    for _ in range(3):
        placed = assign(nodes, usage, count, 3)
        assert sorted(one[0] for one in placed) == list(range(count))
        for replicas in placed:
            usage.add(replicas, replicas[0])
        assert len(set(usage.held.values())) == 1


def test_leaders_of_new_ranges_are_spread_over_the_nodes():
    nodes = [NodeView(1), NodeView(2), NodeView(3)]
    placed = assign(nodes, Usage(), 3, 3)
    assert sorted(one[0] for one in placed) == [1, 2, 3]
    usage = Usage()
    usage.add((1, 2, 3), leader=1)
    usage.add((1, 2, 3), leader=3)
    assert assign(nodes, usage, 1, 3)[0][0] == 2
    with pytest.raises(KafkaError) as refused:
        assign(nodes[:1], Usage(), 1, 3)
    assert refused.value.code is ErrorCode.invalid_replication_factor


def test_replication_factor_is_limited_to_node_count():
    assert replication_factor(-1, 3, 5) == 3
    assert replication_factor(-1, 5, 3) == 3
    assert replication_factor(2, 3, 3) == 2
    for wanted in (0, 4, -2):
        with pytest.raises(KafkaError):
            replication_factor(wanted, 3, 3)
