"""Generates the table in docs/internals/testing.md, "Planted faults"."""

from __future__ import annotations

from tests.simulation.engine.mutants import MUTANTS


def planted_faults_table() -> str:
    """Return a Markdown table with one row per value of `./run simulate --mutant`."""
    rows = [f"| `{name}` | {' '.join(plant.__doc__.split())} |" for name, plant in MUTANTS.items()]
    return "\n".join(["| Name | Fault |", "|---|---|", *rows])
