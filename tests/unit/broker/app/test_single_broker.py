"""What a node without peers does differently from one that has them."""

from __future__ import annotations

import pytest

from storage.segment.format import CorruptLog
from tests.support.sim.deployment import Deployment, listed, produced, send_produce
from tests.support.sim.node import SimNode, batch
from wire.apis import ApiKey
from wire.errors import ErrorCode


def with_topic() -> tuple[Deployment, SimNode]:
    deployment = Deployment(1)
    deployment.add_topic("t")
    return deployment, deployment.single


def loss_terms(world: SimNode) -> set[int]:
    return {group.raft.loss_term for group in world.member.host.groups.values()}


def test_an_idle_broker_has_no_raft_ticks_and_few_timers() -> None:
    deployment, world = with_topic()
    deployment.produce("t", batch(b"a"))
    world.scheduler.advance(10_000)
    iterations = world.scheduler.turns
    world.scheduler.advance(60_000)
    assert world.member.host.awake_groups == 0
    assert world.scheduler.turns - iterations < 100


def test_only_a_power_cut_counts_as_a_loss() -> None:
    _, world = with_topic()
    world.kill()
    world.restart()
    assert loss_terms(world) == {0}
    world.cut_power(keep="none")
    assert 0 not in loss_terms(world)


def test_a_power_cut_counts_as_a_loss_after_a_start_that_was_killed() -> None:
    _, world = with_topic()
    world.restart()
    world.kill()
    world.cut_power(keep="none")
    assert 0 not in loss_terms(world)


@pytest.mark.parametrize("flush_delay_ms", [0.1, 30])
def test_new_partitions_can_be_used_as_soon_as_the_response_arrives(flush_delay_ms: float) -> None:
    deployment = Deployment(1, flush_delay_ms=flush_delay_ms)
    client = deployment.client()

    def end_offset(index: int) -> tuple[ErrorCode, int]:
        topics = [{"name": "t", "partitions": [{"partition_index": index, "timestamp": -1}]}]
        found = listed(client.ask(ApiKey.LIST_OFFSETS, 7, replica_id=-1, topics=topics))
        return found.error_code, found.offset

    deployment.add_topic("t")
    assert end_offset(0) == (ErrorCode.none, 0)
    client.ask(ApiKey.CREATE_PARTITIONS, 3, topics=[{"name": "t", "count": 2, "assignments": None}])
    assert end_offset(1) == (ErrorCode.none, 0)


def test_the_broker_stays_ready_while_it_creates_replicas() -> None:
    _, world = with_topic()
    client, phases = world.client(), set()
    number = client.send(ApiKey.CREATE_PARTITIONS, 3, topics=[{"name": "t", "count": 2, "assignments": None}])
    deadline_ms = world.scheduler.monotonic_ms() + 5_000
    while number not in client.answers:
        assert world.scheduler.monotonic_ms() < deadline_ms, "CreatePartitions got no response"
        world.scheduler.advance(0.5)
        phases.add(world.member.monitor.phase)
    assert phases == {"serving"}


def test_flushed_records_that_are_gone_after_a_power_cut_stop_the_start() -> None:
    deployment, world = with_topic()
    replica = world.topics.get("t").partitions[0].log
    end = replica.active.end
    deployment.produce("t", batch(b"a"))
    world.scheduler.advance(6_000)
    world.disk.flush_dir("raft")
    file = world.disk.open(replica.active.path)
    file.truncate(end)
    file.flush()
    with pytest.raises(CorruptLog, match="was durable up to"):
        world.cut_power(keep="none")


def test_a_range_whose_flush_failed_refuses_writes_and_serves_reads() -> None:
    deployment, world = with_topic()
    deployment.produce("t", batch(b"a"))
    world.disk.fail("flush", ".seg")
    client = world.client()
    for _ in range(2):
        response = client.wait(send_produce(client, "t", batch(b"b")))
        assert produced(response).error_code is ErrorCode.kafka_storage_error
    assert len(deployment.batches("t")) == 1
    assert deployment.list_offset("t", -1).offset == 1
