"""Client properties files, in the format that Kafka's tools and kcat read."""

from __future__ import annotations

import re
from pathlib import Path

_ENTRY = re.compile(r"([^=:\s]+)\s*[=:\s]\s*(.*)")
_ESCAPE = re.compile(r"\\(u[0-9a-fA-F]{4}|.)")
_CONTROL = {"n": "\n", "r": "\r", "t": "\t"}


def read_properties(path: str) -> dict[str, str]:
    """Read `name=value` lines, with Java's comments, continuation lines and backslash escapes.

    Raises:
        OSError: The file cannot be read.
        ValueError: A line is not a property. The message omits the line, which may hold a password.
    """
    properties = {}
    pending = ""
    for number, raw in enumerate([*Path(path).read_text(encoding="utf-8").splitlines(), ""], start=1):
        line = pending + raw.strip()
        if not line or (not pending and line[0] in "#!"):
            continue
        if (len(line) - len(line.rstrip("\\"))) % 2:
            pending = line[:-1]
            continue
        pending = ""
        entry = _ENTRY.fullmatch(line)
        if entry is None:
            raise ValueError(f"line {number} is not name=value")
        properties[entry[1]] = _ESCAPE.sub(_unescape, entry[2])
    return properties


def _unescape(match: re.Match[str]) -> str:
    text = match[1]
    return chr(int(text[1:], 16)) if len(text) > 1 else _CONTROL.get(text, text)
