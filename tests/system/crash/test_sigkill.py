"""SIGKILL at random moments under transactional load: no acknowledged data is lost, and no aborted data is visible.

SEALOG_CRASH_ROUNDS sets the number of kills, and SEALOG_CRASH_SEED reproduces a plan.
"""

from tests.support.broker_process import BrokerProcess
from tests.support.campaigns import campaign_size
from tests.system.crash.isolated import isolated
from tests.system.crash.rounds import CrashRun, Plan, chosen_seed

ROUNDS = campaign_size("SEALOG_CRASH_ROUNDS", 10, soak=100)


def test_sigkill_at_random_moments(tmp_path):
    isolated(kill_at_random_moments, tmp_path)


def kill_at_random_moments(folder):
    broker = BrokerProcess(folder / "data")
    try:
        run = CrashRun(broker, Plan(chosen_seed(), ROUNDS))
        violations = run.run()
    finally:
        broker.end()
    print(run.report())
    assert not violations, run.told(violations)
    # An open transaction survives the kill, and its producer commits it on the restarted broker.
    assert run.load.counts["commit acked over a crash"] > 0 or ROUNDS < 10
