"""No client can rotate the audit log's history away, and no change runs without a record."""

import json

import pytest

from broker.security.audit import MAX_SUMMARY_ADDRESSES, SUMMARY_INTERVAL_MS
from broker.security.caller import Caller
from tests.unit.broker.security.world import World
from txn.ledger import WINDOWS_MS, Resource
from wire.acls import Operation, ResourceType
from wire.apis import ApiKey

BUDGET_BYTES = WINDOWS_MS[Resource.AUDIT_BYTES] // 1_000
"""At one byte per second."""

FLOODS = {
    "login": lambda audit, host: audit.login(Caller("User:mallory", host), "PLAIN"),
    "login_failed": lambda audit, host: audit.login_failed(Caller(f"User:{host}", host), "PLAIN", "wrong"),
    "denied": lambda audit, host: audit.denied(
        Caller("User:mallory", host), "Fetch", Operation.READ, ResourceType.TOPIC, "t"
    ),
}


@pytest.mark.parametrize("kind", FLOODS)
def test_a_flood_from_many_addresses_is_counted_instead_of_written(kind):
    world = World(security={"audit_bytes_per_s": 1})
    audit = world.node.access.audit
    for number in range(1_000):
        FLOODS[kind](audit, f"2001:db8::{number:x}")
    assert BUDGET_BYTES <= sum(len(json.dumps(one)) for one in world.audit) < BUDGET_BYTES + 300
    written = len(world.audit)

    world.scheduler.advance(SUMMARY_INTERVAL_MS + 1)
    (summary,) = world.events("suppressed")
    assert (summary["kind"], summary["count"]) == (kind, 1_000 - written)
    assert len(summary["addresses"]) == MAX_SUMMARY_ADDRESSES + 1

    audit.login(Caller("User:alice", "10.0.0.1"), "PLAIN")
    assert world.audit[-1]["principal"] == "User:alice", "other principals are not affected"
    world.scheduler.fast_forward(1_000_000)
    FLOODS[kind](audit, "10.0.0.2")
    assert world.audit[-1]["event"] == kind, "the budget is refilled"


@pytest.mark.parametrize("nodes", [1, 3])
def test_changes_beyond_the_budget_are_refused_and_do_not_run(nodes):
    world = World(nodes, security={"audit_bytes_per_s": 1})
    world.grant("mallory", "delete group own-...", "create topic own-...", "describe topic own-...")
    padding = [f"own-{number}-" + "x" * 200 for number in range(BUDGET_BYTES // 200)]
    for user in ("admin", "mallory"):
        world.client(user).call(ApiKey.DELETE_GROUPS, groups_names=padding)
    written = len(world.audit)

    topic = {"name": "own-topic", "num_partitions": 1, "replication_factor": -1}
    for key, version, fields in (
        (ApiKey.CREATE_TOPICS, 7, {"topics": [topic], "timeout": 30_000}),
        (ApiKey.METADATA, 9, {"topics": [{"name": "own-topic"}], "allow_auto_topic_creation": True}),
    ):
        mallory = world.client("mallory")
        mallory.send(key, version, **fields)
        world.scheduler.advance(500)
        assert mallory.closed
    assert len(world.audit) == written
    assert not world.client().call(ApiKey.METADATA, topics=None).topics

    world.create_topics("of-the-super-user")
    assert "configs" not in world.events("result")[-1]["response"]["topics"][0]
