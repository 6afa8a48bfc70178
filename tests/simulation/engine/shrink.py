"""Shrinks a failing plan by removing faults and actors and by shortening its duration."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from tests.simulation.engine.plan import Plan


def shrink(plan: Plan, fails: Callable[[Plan], bool], *, tries: int = 120) -> Plan:
    """Return the smallest plan found for which `fails` is true. It may fail for a different reason."""
    left = tries

    def attempt(smaller: Plan) -> bool:
        nonlocal left, plan
        if left <= 0:
            return False
        left -= 1
        if not fails(smaller):
            return False
        plan = smaller
        return True

    changed = True
    while changed and left > 0:
        changed = False
        for what in ("faults", "actors"):
            size = max(1, len(getattr(plan, what)) // 2)
            while size:
                at = 0
                while at < len(getattr(plan, what)):
                    gone = frozenset(range(at, min(at + size, len(getattr(plan, what)))))
                    if attempt(plan.without(**{what: gone})):
                        changed = True
                    else:
                        at += size
                size //= 2
        while plan.duration_ms > 200 and attempt(replace(plan, duration_ms=plan.duration_ms * 2 // 3)):
            changed = True
    return plan
