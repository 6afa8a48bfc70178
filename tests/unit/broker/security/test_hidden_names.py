"""Describe on the cluster and pattern subscriptions reveal no name that the caller may not describe."""

import pytest

from broker.monitoring.problems import Finding, Kind
from tests.unit.broker.security.world import World
from wire.admin import cluster, inspection
from wire.apis import ApiKey

NAMES = ("t-seen", "t-secret")


def open_transaction(world, name):
    admin = world.client(node=world.coordinator)
    granted = admin.call(ApiKey.INIT_PRODUCER_ID, transactional_id=name, transaction_timeout=60_000)
    admin.ask(
        ApiKey.ADD_PARTITIONS_TO_TXN,
        3,
        v3_and_below_transactional_id=name,
        v3_and_below_producer_id=granted.producer_id,
        v3_and_below_topics=[{"name": one, "partitions": [0]} for one in NAMES],
    )
    for group in NAMES:
        admin.ask(
            ApiKey.ADD_OFFSETS_TO_TXN,
            3,
            transactional_id=name,
            producer_id=granted.producer_id,
            group_id=group,
        )
    return lambda: admin.ask(
        ApiKey.END_TXN, 3, transactional_id=name, producer_id=granted.producer_id, committed=False
    )


@pytest.fixture
def operator_world(world):
    world.create_topics(*NAMES)
    kinds = ("topic", "group", "transactional_id")
    world.grant("operator", "alter cluster", *(f"describe {kind} t-seen" for kind in kinds))
    return world


def at_controller(world, user):
    node = (
        world.node
        if world.controller is world.node
        else world.sim.members[world.node.cluster.controller()].node
    )
    return world.client(user, node=node)


def test_reports_on_the_cluster_hide_names(operator_world):
    world = operator_world
    aborts = [open_transaction(world, name) for name in NAMES]

    def at_coordinator(world, user):
        return world.client(user, node=world.coordinator)

    def check(ask, at=at_controller):
        assert "secret" in repr(ask(at(world, "admin")))
        shown = repr(ask(at(world, "operator")))
        assert "t-seen" in shown
        assert "secret" not in shown

    def transactions(client):
        return client.ask_private(ApiKey.SEALOG_INSPECT, inspection.DescribeTransactions()).transactions

    check(lambda client: client.ask_private(ApiKey.SEALOG_CLUSTER, cluster.Status()))
    check(lambda client: client.ask_private(ApiKey.SEALOG_INSPECT, inspection.DescribeNode()))
    check(lambda client: client.call(ApiKey.DESCRIBE_LOG_DIRS, topics=None))
    check(transactions, at_coordinator)
    assert transactions(at_coordinator(world, "operator")).open_count == 1
    for abort in aborts:
        abort()
    world.scheduler.advance(500)
    check(lambda client: transactions(client).finished, at_coordinator)


def test_hidden_ranges_are_still_counted_under_one_name_on_all_nodes(operator_world):
    world = operator_world
    admin, here, there = (
        sorted(
            one.name
            for one in client.ask_private(ApiKey.SEALOG_INSPECT, inspection.DescribeNode()).node.ranges
        )
        for client in (world.client(), world.client("operator"), at_controller(world, "operator"))
    )
    assert here == there
    assert len(set(here)) == len(admin)


def test_the_plan_of_a_drain_hides_topics():
    world = World(3)
    world.create_topics("t-secret")
    world.grant("operator", "alter cluster")
    drain = cluster.Drain(node=world.leader("t-secret").config.node_id, dry_run=True)
    admin, operator = (
        world.client(user).ask_private(ApiKey.SEALOG_CLUSTER, drain).plan for user in ("admin", "operator")
    )
    assert "secret" in repr(admin)
    assert "secret" not in repr(operator)
    assert len(operator) == len(admin)


def test_problems_keep_their_kind_but_hide_what_they_are_about(operator_world, monkeypatch):
    world = operator_world
    findings = [Finding(Kind.DISK_LOW, "node 1", "node 1 has little space")]
    for name in NAMES:
        findings += [
            Finding(Kind.REPLICA_FAILED, f"{name} 0 on node 1", f"{name} 0 takes no writes"),
            Finding(Kind.TRANSACTION_STUCK, name, f"{name} is stuck"),
            Finding(Kind.CLEANUP_FAILED, f"node 1: cannot compact {name}", f"cannot compact {name}"),
        ]
    monkeypatch.setattr(world.node.monitor.probe, "faults", lambda: findings)
    response = world.client("operator").ask_private(ApiKey.SEALOG_INSPECT, inspection.DescribeNode())
    problems = response.node.problems
    assert sorted(one.kind for one in problems) == sorted(one.kind.label for one in findings)
    assert "secret" not in repr(problems)
    assert {"node 1 has little space", "t-seen 0 takes no writes", "t-seen is stuck"} < {
        one.message for one in problems
    }


class PatternMember:
    def __init__(self, world, user, pattern, group="g"):
        self._client = world.client(user, node=world.coordinator)
        self._fields = {"group_id": group, "member_id": user, "subscribed_topic_regex": pattern}
        self.epoch, self.owned = 0, ()

    def heartbeat(self):
        response = self._client.call(
            ApiKey.CONSUMER_GROUP_HEARTBEAT,
            member_epoch=self.epoch,
            rebalance_timeout=30_000,
            topic_partitions=[{"topic_id": one.topic_id, "partitions": one.partitions} for one in self.owned],
            **self._fields,
        )
        assert not response.error_code
        self.epoch, self.owned = response.member_epoch, response.assignment.topic_partitions
        return {one.topic_id for one in self.owned}


def settle(world, *members):
    for _ in range(4):
        world.scheduler.advance(100)
        owned = [member.heartbeat() for member in members]
    return owned


def test_a_pattern_cannot_probe_for_hidden_topics(world):
    world.create_topics("t-secret")
    world.grant("mallory", "read group *")
    guesses = {"right": "t-s.*", "wrong": "t-x.*"}
    members = [PatternMember(world, "mallory", pattern, group) for group, pattern in guesses.items()]
    settle(world, *members)
    world.create_topics("t-secret-too")
    assert settle(world, *members) == [set(), set()]
    right, wrong = (
        world.client("mallory", node=world.coordinator)
        .call(ApiKey.CONSUMER_GROUP_DESCRIBE, group_ids=list(guesses))
        .groups
    )
    assert (right.error_code, right.group_epoch) == (wrong.error_code, wrong.group_epoch)


def test_each_member_is_assigned_the_topics_that_it_may_describe(world):
    ids = world.create_topics("t-a", "t-b")
    both = set(ids.values())
    world.grant("alice", "read group g", "read topic t-a")
    world.grant("bob", "read group g", "read topic t-b")
    alice, bob = PatternMember(world, "alice", "t-.*"), PatternMember(world, "bob", "t-.*")
    assert settle(world, alice, bob) == [{ids["t-a"]}, {ids["t-b"]}]
    world.grant("alice", "read topic t-b")
    settle(world, alice, bob)
    # The group as a whole still sees both topics, but bob's partition must move.
    world.grant("bob", "deny all topic *")
    assert settle(world, alice, bob) == [both, set()]


def test_a_pattern_keeps_its_principal_over_a_restart():
    world = World()
    ids = world.create_topics(*NAMES)
    world.grant("alice", "read group g", "read topic t-seen")
    settle(world, PatternMember(world, "alice", "t-.*"))
    world.sim.restart()
    world.grant("bob", "read group g")
    settle(world, PatternMember(world, "bob", "nothing"))
    (group,) = world.client().call(ApiKey.CONSUMER_GROUP_DESCRIBE, group_ids=["g"]).groups
    targets = [one.topic_id for member in group.members for one in member.target_assignment.topic_partitions]
    assert targets == [ids["t-seen"]]
