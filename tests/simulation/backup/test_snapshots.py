"""SealogSnapshot. See docs/concepts/snapshots.md, "Guarantees"."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest

from broker.config.broker_config import Limits
from broker.peers.snapshots import Cut, PauseRequest, RangeEndsRequest, ResumeRequest, ShardStateRequest
from broker.security.quotas import QuotaKind
from broker.snapshots.pauses import MAX_PAUSE_MS, REST_FACTOR
from tests.simulation.backup.site import Site, sizes
from tests.simulation.engine.profiles import snapshots_under_load
from tests.simulation.engine.simulation import simulate
from tests.support.campaigns import campaign_seed, campaign_size
from tests.support.sim.admin import grow
from wire.admin.backups import CreateBackup
from wire.admin.snapshots import PartitionSnapshot, Response, TakeSnapshot
from wire.apis import ApiKey
from wire.errors import ErrorCode


def start(site: Site, *topics: str, **options: Any) -> Callable[[], Response]:
    """Send a request, and return a function that waits for its response."""
    client = site.client()
    request = TakeSnapshot(topics=topics or ("t",), **options)
    return partial(client.wait, client.send_private(ApiKey.SEALOG_SNAPSHOT, request))


def intercept(site: Site, request_type: type, nodes: list[int] | None = None) -> list[Callable[[], None]]:
    """Hold back the first such request at each node. Calling an item of the result delivers one."""
    held = []

    def hold(handlers: dict, handler: Callable[..., None], *arguments: Any) -> None:
        handlers[request_type] = handler
        held.append(partial(handler, *arguments))

    for node in site.nodes if nodes is None else nodes:
        handlers = site.node(node).rpc.handlers
        handlers[request_type] = partial(hold, handlers, handlers[request_type])
    return held


def deliver(held: list[Callable[[], None]]) -> None:
    for request in held:
        request()


@sizes
def test_transactions_that_commit_and_resolve_after_the_pause_stay_excluded(size: int) -> None:
    site = Site(size)
    site.create_topic({}, partitions=1)
    slow, other = site.transaction("slow"), site.transaction()
    site.put(0, b"open", producer=slow)
    for commit in True, False:
        site.put(0, b"ended", producer=other)
        site.send_offset(other, 2 - commit)
        site.finish(other, commit=commit)
    site.send_offset(slow, 3)
    held = intercept(site, RangeEndsRequest)
    wait = start(site, groups=("g",))
    site.until(lambda: held)
    site.finish(slow)
    site.put(0, b"later", producer=other)
    site.finish(other)
    site.until(lambda: not any(site.partitions(node)[0].log.transactions.unresolved() for node in site.nodes))
    deliver(held)
    response = wait()
    excluded = sorted([(slow.producer_id, 0, 0), (other.producer_id, 2, 2), (other.producer_id, 3, 3)])
    assert response.topics[0].partitions == (PartitionSnapshot(0, 0, 4, tuple(excluded)),)
    assert [one.offset for one in response.offsets] == [1]
    assert start(site)().topics[0].partitions == (PartitionSnapshot(0, 4, 4, ()),)


@sizes
def test_a_pause_that_is_not_ended_expires_fails_its_attempt_and_aborts_nothing(size: int) -> None:
    site = Site(size)
    site.create_topic({})
    producer = site.transaction()
    site.put(0, b"a", producer=producer)
    held = intercept(site, ResumeRequest)
    wait = start(site, timeout_ms=0)
    site.until(lambda: held)
    began_ms = site.scheduler.monotonic_ms()
    site.finish(producer)
    assert MAX_PAUSE_MS - 60 <= site.scheduler.monotonic_ms() - began_ms <= MAX_PAUSE_MS + 20
    deliver(held)
    response = wait()
    assert response.error_code is ErrorCode.request_timed_out
    assert "the pause took more than" in response.message
    assert start(site)().error_code is ErrorCode.none
    assert site.scheduler.monotonic_ms() - began_ms > REST_FACTOR * MAX_PAUSE_MS


def test_a_coordinator_that_changes_during_the_pause_fails_the_attempt() -> None:
    site = Site(3)
    site.create_topic({})
    old = site.cluster.coordinator_of("tx").node_id
    held = intercept(site, ResumeRequest)
    with patch("broker.snapshots.pauses.MAX_PAUSE_MS", 60_000):
        wait = start(site, timeout_ms=0)
        site.until(lambda: held)
    site.cluster.move_coordinator("tx", (old + 1) % 3)
    deliver(held)
    assert "coordinator shard" in wait().message


def test_a_partition_that_is_added_before_the_pause_is_covered() -> None:
    site = Site(1)
    site.create_topic({}, partitions=1)
    held = intercept(site, PauseRequest)
    wait = start(site)
    site.until(lambda: held)
    grow(site.client(), "t", 2)
    site.put(1, b"a")
    deliver(held)
    assert [one.end for one in wait().topics[0].partitions] == [0, 1]


def test_an_offline_topic_blocks_only_snapshots_that_share_a_transaction_in_doubt_with_it() -> None:
    site = Site(3)
    here = site.controller
    there, down = (here + 1) % 3, (here + 2) % 3
    for name, node in ("t", here), ("other", here), ("secret", down):
        site.create(name, assignment=[[node]])
    site.cluster.move_coordinator("tx", here)
    producer = site.transaction()
    for name in "t", "secret":
        site.put(0, b"a", name=name, producer=producer)
    site.cluster.cut_power(down)
    producer.end_request(True)
    site.advance(3_000)
    assert start(site)().topics[0].partitions[0].excludes(producer.producer_id, 0)
    site.cluster.move_coordinator("tx", there)
    assert start(site, "other")().error_code is ErrorCode.none
    message = start(site, timeout_ms=1_000)().message
    assert "in doubt" in message
    assert "secret" not in message


def test_concurrent_requests_share_a_pause_and_count_against_limits_and_quotas() -> None:
    site = Site(1, limits=Limits(snapshots=5))
    site.create_topic({})
    site.sealog("quota", "set", "--default-user", "--request-percentage", "1")
    held = intercept(site, ResumeRequest)
    waits = [start(site)]
    site.advance(100)
    waits += [start(site) for _ in range(5)]
    deliver(held)
    site.advance(10)
    quotas, handlers = site.node(0).access.quotas, site.node(0).rpc.handlers
    assert quotas.debt_ms(QuotaKind.REQUEST_TIME, "ANONYMOUS", "sim", site.scheduler.monotonic_ms()) > 5_000
    handlers[PauseRequest] = pauses = Mock(wraps=handlers[PauseRequest])
    assert [wait().error_code.name for wait in waits] == [*["none"] * 5, "throttling_quota_exceeded"]
    assert pauses.call_count == 1


def test_a_range_stops_watching_when_the_controller_is_gone() -> None:
    site = Site(3)
    controller, leader = site.controller, (site.controller + 1) % 3
    site.create("t", assignment=[[leader]])
    assert start(site, "unknown")().error_code is ErrorCode.unknown_topic_or_partition
    held = intercept(site, RangeEndsRequest, [leader])
    with patch("broker.snapshots.watches.LEASE_MS", 1_000):
        start(site)
        site.until(lambda: held)
    site.cluster.cut_power(controller)
    observers = site.partitions(leader)[0].log.transactions.observers
    assert observers
    site.until(lambda: not observers, max_ms=1_100)


@pytest.mark.parametrize("nodes", [1, 3])
def test_the_history_checker_accepts_snapshots_under_faults_splits_and_merges(nodes: int) -> None:
    first, stats = campaign_seed("SEALOG_SNAPSHOT_SEED"), Counter[str]()
    for seed in range(first, first + campaign_size("SEALOG_SNAPSHOT_SEEDS", 2, soak=40)):
        result = simulate(snapshots_under_load(seed, nodes))
        assert not result.failed, (seed, result.violations[:5])
        stats += result.stats
    assert stats["snapshots with exclusions"]


@pytest.mark.parametrize(
    ("excludes", "rules"),
    [(lambda *_, **__: False, {"N1", "N3"}), (lambda *_, is_resolved: not is_resolved, {"N2", "N3"})],
    ids=["end offsets only", "resolved transactions only"],
)
def test_the_history_checker_rejects_weakened_snapshots(
    excludes: Callable[..., bool], rules: set[str]
) -> None:
    found: set[str] = set()
    with patch.object(Cut, "excludes", excludes):
        for seed in range(30):
            found |= {one[:2] for one in simulate(snapshots_under_load(seed, 1)).violations}
            if rules <= found:
                break
    assert rules <= found


@sizes
def test_a_backup_has_the_offsets_of_its_pause_although_it_reads_them_later(size: int) -> None:
    def commit(offset: int) -> None:
        site.send_offset(producer, offset)
        site.finish(producer)
        site.advance(300)  # until the offset is no longer pending

    site = Site(size)
    site.create_topic({}, partitions=1)
    site.put(0, b"a", b"b")
    producer = site.transaction()
    commit(1)
    held = intercept(site, ShardStateRequest)
    site.client().send_private(ApiKey.SEALOG_BACKUP, CreateBackup(token=uuid4()))
    site.until(lambda: held)
    commit(2)
    deliver(held)
    site.until(site.backup_ids)
    new = Site(1, site)
    new.restore()
    assert new.group_offset() == 1


def test_a_cluster_that_is_too_slow_for_a_short_pause_is_still_backed_up() -> None:
    site = Site(1)
    site.create_topic({})
    handlers = site.node(0).rpc.handlers
    resume = handlers[ResumeRequest]
    handlers[ResumeRequest] = lambda *args: site.scheduler.call_later(800, resume, *args)
    assert start(site, timeout_ms=0)().error_code is ErrorCode.request_timed_out
    assert [site.back_up()["id"]] == site.backup_ids()
