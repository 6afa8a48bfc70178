"""Power cuts at random moments under transactional load. Unflushed data may be lost, but every guarantee must hold.

SEALOG_POWERLOSS_ROUNDS sets the number of cuts, and SEALOG_CRASH_SEED reproduces a plan.
"""

from tests.support.campaigns import campaign_size
from tests.system.crash.isolated import isolated
from tests.system.crash.rounds import CrashRun, Plan, PoweredMachine, chosen_seed

ROUNDS = campaign_size("SEALOG_POWERLOSS_ROUNDS", 10, soak=60)


def test_power_cuts_at_random_moments(tmp_path):
    isolated(cut_power_at_random_moments, tmp_path)


def cut_power_at_random_moments(folder):
    machine = PoweredMachine(folder / "data")
    try:
        plan = Plan(chosen_seed(), ROUNDS, check_every=20, commit_delay_s=machine.commit_delay_s)
        run = CrashRun(machine.broker, plan, machine.cut)
        violations = run.run()
    finally:
        machine.end()
    print(run.report())
    print(f"  bytes that no flush had covered: {machine.lost_bytes}")
    assert not violations, run.told(violations)
    assert machine.lost_bytes > 0, "no power cut hit unflushed data, so the test proves nothing"
