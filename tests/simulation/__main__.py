"""Simulate a single broker or a cluster, with clients and faults, in virtual time. Each seed is one run."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Generator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

from tests.simulation.engine.modes import MODES, SIZES, Case
from tests.simulation.engine.mutants import MUTANTS, planted
from tests.simulation.engine.plan import Plan
from tests.simulation.engine.shrink import shrink
from tests.simulation.engine.simulation import Result, simulate

PROGRESS_S = 10.0


def run_cases(cases: list[Case], jobs: int) -> Generator[Result, None, None]:
    """Yield the results in order. A worker that dies raises BrokenProcessPool."""
    if jobs == 1:
        yield from map(Case.outcome, cases)
        return
    context = multiprocessing.get_context("fork")
    pool = ProcessPoolExecutor(jobs, context, signal.signal, (signal.SIGINT, signal.SIG_IGN))
    try:
        yield from pool.map(Case.outcome, cases)
    finally:
        for worker in multiprocessing.active_children():
            worker.kill()
        pool.shutdown()


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./run simulate", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many (100)")
    parser.add_argument("--first-seed", type=int, default=random.randrange(10**9), help="(random)")
    parser.add_argument(
        "--nodes",
        type=int,
        nargs="+",
        choices=SIZES,
        default=SIZES,
        help="the sizes among which each seed chooses; 1 is a single broker (all)",
    )
    parser.add_argument("--mode", choices=MODES, help="see docs/internals/testing.md (each seed chooses)")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at the first seed that fails")
    parser.add_argument(
        "--mutant",
        choices=sorted(MUTANTS),
        help="plant a fault in the broker, to check that the simulation detects it",
    )
    parser.add_argument("--trace", action="store_true", help="print what happens, for one seed")
    parser.add_argument("--plan", type=Path, help="run a plan from a file, in place of seeds")
    parser.add_argument("--no-shrink", action="store_true")
    options = parser.parse_args()
    if set(options.nodes) == {1} and options.mode not in (None, "safety", "queues"):
        parser.error(f"--mode {options.mode} needs a cluster")
    return options


def main() -> int:
    options = parse_options()
    if options.plan is not None:
        return show(Plan.from_json(options.plan.read_text(encoding="utf-8")), options.mutant)
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    cases = [Case.draw(seed, options.nodes, options.mode, options.mutant) for seed in seeds]
    if options.trace:
        return show(cases[0].plan(), options.mutant)
    gc.collect()
    gc.freeze()
    began = told = time.monotonic()
    total: Counter[str] = Counter()
    virtual_ms, done, failed = 0.0, 0, []
    # Print the statistics even if the run is interrupted.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), closing(run_cases(cases, options.jobs)) as results:
        print(f"{len(cases)} seeds from {options.first_seed}", flush=True)
        for case, result in zip(cases, results, strict=True):
            done += 1
            total.update(result.stats)
            total[f"seeds: {case.mode}, {case.nodes} node(s)"] += 1
            virtual_ms += result.virtual_ms
            if result.failed:
                failed.append(case)
                report(case, result)
                if not options.keep_going:
                    break
            if (now := time.monotonic()) - told > PROGRESS_S:
                told, rate = now, done / (now - began)
                print(f"{done} of {len(cases)} seeds, {len(failed)} failed, {rate:.1f} a second", flush=True)
    print_table(total, done, virtual_ms / 1000, time.monotonic() - began)
    if not failed:
        return 0
    print(f"FAILED: {len(failed)} of {done} seeds: {', '.join(str(case.seed) for case in failed[:20])}")
    if not options.no_shrink:
        print_shrunk(failed[0])
    return 1


def report(case: Case, result: Result) -> None:
    print(f"seed {result.seed} (trace {result.trace}):")
    for violation in list(dict.fromkeys(result.violations))[:10]:
        print(f"    {violation[:1_500]}")
    print(f"  again: {case.command}", flush=True)


def print_table(total: Counter[str], seeds: int, virtual_s: float, real_s: float) -> None:
    print(
        f"{seeds} seeds, {virtual_s:,.0f} virtual seconds in {real_s:,.1f} s: {seeds / real_s:.1f} seeds a second"
    )
    for what, count in sorted(total.items()):
        print(f"  {what:<60} {count:>12,}")


def print_shrunk(case: Case) -> None:
    with planted(case.mutant):
        small = shrink(case.plan(), lambda plan: simulate(plan).failed)
        result = simulate(small, keep_log=True)
    print(
        f"shrunk to {len(small.actors)} clients, {len(small.faults)} faults, {small.duration_ms} ms; for --plan:"
    )
    print(small.to_json())
    print_log(result, last=60)


def print_log(result: Result, last: int) -> None:
    for at_ms, what in (result.log or [])[-last:]:
        print(f"  {at_ms:>12.3f}  {what[:300]}")
    for violation in result.violations[:20]:
        print(f"  {violation}")


def show(plan: Plan, mutant: str | None) -> int:
    with planted(mutant):
        result = simulate(plan, keep_log=True)
    print_log(result, last=1_000_000)
    print(f"trace {result.trace}")
    return int(result.failed)


if __name__ == "__main__":
    sys.exit(main())
