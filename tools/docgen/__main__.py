"""Regenerates all generated documentation: `python -m tools.docgen`."""

from __future__ import annotations

from tools.docgen.pages import PAGES, ROOT

for name, generate in PAGES.items():
    path, text = ROOT / name, generate()
    if not path.exists() or path.read_text(encoding="utf-8") != text:
        path.write_text(text, encoding="utf-8")
        print(f"Updated {name}")
