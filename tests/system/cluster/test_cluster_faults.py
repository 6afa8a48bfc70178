"""Clusters of real processes under faults: no acknowledged data is lost, and service resumes after each fault.

SEALOG_CLUSTER_FAULTS sets the number of faults (default: one of each kind). SEALOG_CLUSTER_SEED reproduces a plan.
"""

from __future__ import annotations

from tests.simulation.history.violations import LOST_PLAIN
from tests.support.campaigns import campaign_seed, campaign_size
from tests.system.cluster.harness.broker_run import run_brokers
from tests.system.cluster.harness.campaign import Campaign, Limits
from tests.system.cluster.harness.faults import KINDS, Fault, Trouble, troubles
from tests.system.cluster.harness.line_load import LineLoad
from tests.system.cluster.harness.machines import RaftishCluster
from tests.system.cluster.harness.times import ServiceTimes
from tests.system.crash.isolated import isolated

FAULTS = campaign_size("SEALOG_CLUSTER_FAULTS", len(KINDS), soak=100)
FAULTS_AT_A_TIME = 25
NODES = (1, 2, 3)


def chosen_seed():
    return campaign_seed("SEALOG_CLUSTER_SEED")


def test_a_plan_has_every_fault_kind_and_is_reproducible():
    plan = list(troubles(4, 2 * len(KINDS), NODES))
    assert plan == list(troubles(4, 2 * len(KINDS), NODES))
    assert plan != list(troubles(5, 2 * len(KINDS), NODES))
    firsts = [trouble.faults[0].kind for trouble in plan]
    assert sorted(firsts[: len(KINDS)]) == sorted(firsts[len(KINDS) :]) == sorted(KINDS)
    for trouble in plan:
        for fault in trouble.faults:
            assert all(fault.node in way for way in fault.ways(NODES))
            assert (fault.other is not None) == (fault.kind in ("part", "one way"))


def test_logs_lose_nothing_under_every_kind_of_fault(tmp_path):
    with RaftishCluster(tmp_path) as cluster:
        load = LineLoad(cluster, 1)
        campaign = Campaign(cluster, load, seed=chosen_seed(), faults=len(cluster.fault_kinds))
        violations = campaign.run()
    assert not violations, "\n".join(map(str, violations[:10]))
    assert sum(map(len, campaign.times.after.values())) == len(cluster.fault_kinds)


def test_a_log_that_acknowledges_too_early_is_detected(tmp_path):
    """Isolate each node in turn. An isolated leader keeps acknowledging writes that are then lost."""
    plan = [Trouble((Fault("isolate", node),), 1.5, False) for node in NODES]
    with RaftishCluster(tmp_path, groups=1, hasty=True) as cluster:
        load = LineLoad(cluster, 1)
        campaign = Campaign(cluster, load, seed=1, faults=3, plan=plan, limits=Limits(back_s=30))
        kinds = {violation.kind for violation in campaign.run()}
    assert LOST_PLAIN in kinds


def test_brokers_lose_nothing_and_come_back_after_every_fault(tmp_path):
    seed, times = chosen_seed(), ServiceTimes()
    # Run in parts, so that an assertion failure in a client library repeats only one part.
    for part, begin in enumerate(range(0, FAULTS, FAULTS_AT_A_TIME)):
        count = min(FAULTS_AT_A_TIME, FAULTS - begin)
        times.add(isolated(shake_brokers, tmp_path / f"part-{part}", seed + part, count))
    print(times.table())


def shake_brokers(folder, seed, count):
    violations, times = run_brokers(folder, 3, seed, count)
    assert not violations, "\n".join(map(str, violations[:30]))
    return times
