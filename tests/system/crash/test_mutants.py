"""The power-cut tests detect deliberately broken brokers, which shows that they can fail."""

import pytest

from tests.support.broker_process import BrokerDied
from tests.system.crash.isolated import isolated
from tests.system.crash.mutants import MUTANTS
from tests.system.crash.rounds import CrashRun, Plan, PoweredMachine, chosen_seed

ROUNDS = 60


class SlowDiskMachine(PoweredMachine):
    """Both mutants fail only if the power is cut during a flush. On a busy machine, a short flush is rarely hit."""

    flush_us = 100_000
    commit_delay_s = (0.02, 0.1)


@pytest.mark.parametrize(
    "name",
    # The other mutant needs a cut between two flushes, which takes many rounds to hit.
    [pytest.param(name, marks=() if name == "commit-before-flush" else pytest.mark.soak) for name in MUTANTS],
)
def test_power_cuts_find_the_mutant(tmp_path, name):
    isolated(find_the_mutant, tmp_path, name)


def find_the_mutant(folder, name):
    machine = SlowDiskMachine(folder / "data", module="tests.system.crash.mutants", module_args=[name])
    plan = Plan(
        chosen_seed(),
        ROUNDS,
        check_every=4,
        moments=("any", "commit", "commit"),
        commit_delay_s=machine.commit_delay_s,
    )
    try:
        run = CrashRun(machine.broker, plan, machine.cut)
        found = [str(violation) for violation in run.run()]
    except BrokerDied as died:
        # The broker itself detected, too late, that acknowledged data is missing.
        found = [line for line in str(died).splitlines() if "was durable up to" in line]
        if not found:
            raise
    finally:
        machine.end()
    print("\n".join(found[:5]))
    assert found, f"{ROUNDS} rounds did not find it:\n{run.report()}"
