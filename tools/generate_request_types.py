"""Generates wire/request_types.py, the static types of decoded requests: `python -m tools.generate_request_types`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from wire.apis import APIS, ApiSpec
from wire.codec.schema import EntityClass, FieldSchema, fields_of, message_class

TARGET = Path(__file__).resolve().parents[1] / "wire" / "request_types.py"

HEADER = '''"""Static types of the requests that `wire.codec.decode_request` returns. Generated; do not edit.

Run `python -m tools.generate_request_types` after a change to `wire.apis.APIS`.

kio has one class per message version. Each class here has the fields of all served versions, so that one handler can
serve them all, and is never instantiated. A comment marks a field that some versions lack: check
`call.version` before you read it.
"""

from __future__ import annotations

from datetime import timedelta
from uuid import UUID
'''

PYTHON_TYPES = {
    "string": "str",
    "bytes": "bytes",
    "records": "bytes",
    "bool": "bool",
    "float64": "float",
    "uuid": "UUID",
    "timedelta_i32": "timedelta",
    "timedelta_i64": "timedelta",
}

Fields = dict[str, dict[int, FieldSchema]]
"""By field name, the field in each version that has it."""


def _collect(entity: EntityClass, version: int, classes: dict[str, Fields]) -> None:
    fields = classes.setdefault(entity.__name__, {})
    for field in fields_of(entity):
        fields.setdefault(field.name, {})[version] = field
        if field.entity is not None:
            _collect(field.entity, version, classes)


def _annotation(prefix: str, versions: list[FieldSchema]) -> str:
    names = {
        _class_name(prefix, field.entity.__name__)
        if field.entity
        else PYTHON_TYPES.get(field.kafka_type, "int")
        for field in versions
    }
    item = " | ".join(sorted(names))
    annotation = f"tuple[{item}, ...]" if versions[0].is_array else item
    return f"{annotation} | None" if any(field.nullable for field in versions) else annotation


def _class_name(prefix: str, name: str) -> str:
    """Nested names such as `TopicPartitions` recur in several APIs."""
    return name if name.startswith(prefix) else prefix + name


def _classes_of(api: ApiSpec) -> list[str]:
    classes: dict[str, Fields] = {}
    for version in range(api.min_served, api.max_version + 1):
        _collect(message_class(api.key, version, "request"), version, classes)
    lines = []
    for name, fields in classes.items():
        lines.append(f"class {_class_name(api.name, name)}:" + ("" if fields else " ..."))
        all_versions = {version for by_version in fields.values() for version in by_version}
        for field_name, by_version in fields.items():
            note = "" if set(by_version) == all_versions else f"  # v{min(by_version)} to v{max(by_version)}"
            lines.append(f"    {field_name}: {_annotation(api.name, list(by_version.values()))}{note}")
    return lines


def module_text() -> str:
    """The content of wire/request_types.py, formatted by ruff."""
    lines = [line for api in APIS.values() if not api.is_private for line in _classes_of(api)]
    command = [sys.executable, "-m", "ruff", "format", "--stdin-filename", str(TARGET)]
    source = HEADER + "\n" + "\n".join(lines) + "\n"
    return subprocess.run(command, input=source, capture_output=True, text=True, check=True).stdout


if __name__ == "__main__":
    TARGET.write_text(module_text(), encoding="utf-8")
