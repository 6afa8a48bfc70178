"""Prints the table for docs/reference/compatibility.md, "Clients": `python -m tools.docgen.client_table`.

The table records the results of the last complete run of tests/system/clients, so `python -m tools.docgen` cannot
derive it from the code.
"""

from __future__ import annotations

from pathlib import Path

LAST_RUN = Path(__file__).resolve().parents[2] / ".cache" / "clients" / "features.md"
"""Written by tests/system/clients/feature_run.py."""

if __name__ == "__main__":
    if not LAST_RUN.exists():
        raise SystemExit("No results yet. Run all client tests first: ./run test tests/system/clients")
    print(LAST_RUN.read_text(encoding="utf-8"))
