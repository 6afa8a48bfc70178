"""Random splits, merges and seals under transactional load, with kills and power cuts in between.

The history goes through the same checker as in the other crash tests. SEALOG_SHAKING_ROUNDS sets the number of
crashes,
and SEALOG_CRASH_SEED reproduces a plan.
"""

import pytest

from tests.support.broker_process import BrokerProcess
from tests.support.campaigns import campaign_size
from tests.system.crash.isolated import isolated
from tests.system.crash.rounds import CrashRun, Plan, PoweredMachine, chosen_seed
from tests.system.crash.shaker import Shaker

ROUNDS = campaign_size("SEALOG_SHAKING_ROUNDS", 4, soak=48)
CHANGES_PER_ROUND = campaign_size("SEALOG_SHAKING_CHANGES", 13, soak=25)


@pytest.mark.parametrize("crash", ["kill", "power cut"])
def test_layouts_change_under_load_and_crashes(tmp_path, crash):
    isolated(shake, tmp_path, crash)


def shake(folder, crash):
    machine = PoweredMachine(folder / "data") if crash == "power cut" else None
    broker = machine.broker if machine else BrokerProcess(folder / "data")
    seed = chosen_seed()
    plan = Plan(
        seed,
        ROUNDS,
        check_every=8,
        commit_delay_s=machine.commit_delay_s if machine else (0.0, 0.004),
    )
    shakers = []

    def shaker(load):
        shakers.append(Shaker(broker.address, load, seed, CHANGES_PER_ROUND))
        return shakers[0]

    try:
        run = CrashRun(broker, plan, machine.cut if machine else None, shaker)
        violations = run.run()
    finally:
        if machine:
            machine.end()
        else:
            broker.end()
    print(run.report())
    counts = shakers[0].counts
    print(f"  changes of layouts: {dict(counts)}")
    assert not violations, run.told(violations)
    assert not [what for what in counts if what.startswith("refused")], counts
    assert shakers[0].changes >= CHANGES_PER_ROUND * ROUNDS, counts
    assert min(counts[what] for what in ("split", "merge", "seal")) > 0
