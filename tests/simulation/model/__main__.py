"""Run the model checker on the given scenarios, or on the default ones. See docs/internals/model-checking.md."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace

from tests.simulation.model.explore import explore
from tests.simulation.model.scenarios import LARGER, SCENARIOS


def main() -> int:
    known = SCENARIOS | LARGER
    parser = argparse.ArgumentParser(prog="./run model", description=__doc__)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"of {', '.join(known)}")
    parser.add_argument(
        "--more-faults", type=int, default=0, metavar="N", help="raise each scenario's bound by N"
    )
    parser.add_argument(
        "--states", type=int, default=1 << 60, help="give a scenario up after this many states"
    )
    parser.add_argument("--larger", action="store_true", help="run the scenarios of the soak run")
    chosen = parser.parse_args()
    if unknown := set(chosen.scenarios) - set(known):
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    failed = 0
    for name in chosen.scenarios or (LARGER if chosen.larger else SCENARIOS):
        scenario = replace(known[name], faults=known[name].faults + chosen.more_faults)
        explored = explore(scenario, max_states=chosen.states)
        print(f"{name}, up to {scenario.faults} faults: {explored}", flush=True)
        if explored.found is not None:
            print(explored.found)
            failed = 1
    return failed


if __name__ == "__main__":
    sys.exit(main())
