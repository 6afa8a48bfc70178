"""The audit log: one JSON object per line for logins, denials and administrative changes.

Changes and successful logins are always written. Denials and failed logins cost an attacker nothing, so each address
gets a budget of them per second, and a `suppressed` event counts the rest.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from enum import Enum
from typing import Any, Final

import msgspec

from broker.security.caller import Caller
from storage.io.clock import Scheduler
from wire.acls import Operation, ResourceType

REFUSALS_PER_SECOND: Final = 50
"""Denials and failed logins that are written for one address."""
MAX_TEXT_CHARS: Final = 1_024
REDACTED: Final = "[redacted]"
_SECRET_SETTING: Final = re.compile(r"password|secret|jaas|token|credential|\.key$", re.IGNORECASE)


class AuditLog:
    """Formats audit events.

    Attributes:
        sink: Takes each line. None turns the audit log off.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.sink: Callable[[str], None] | None = None
        self._scheduler = scheduler
        self._refusals: Counter[str] = Counter()
        self._change_id = 0

    def login(self, caller: Caller, mechanism: str) -> None:
        self.write("login", caller, mechanism=mechanism)

    def login_failed(self, caller: Caller, mechanism: str, reason: str) -> None:
        """`caller.principal` is only what the client claimed. `reason` must not hold a secret."""
        if self._has_budget(caller.host):
            self.write("login_failed", caller, mechanism=mechanism, reason=reason[:MAX_TEXT_CHARS])

    def denied(
        self, caller: Caller, api: str, operation: Operation, resource_type: ResourceType, name: str
    ) -> None:
        if self._has_budget(caller.host):
            self.write(
                "denied",
                caller,
                api=api,
                operation=operation.name,
                resource_type=resource_type.name,
                resource=name[:MAX_TEXT_CHARS],
            )

    def change(self, caller: Caller, api: str, request: object) -> int:
        """Record an administrative request before it runs, so that no change can happen without a trace.

        The caller has passed the request through `loggable`.

        Returns:
            The id to pass to `result`.
        """
        self._change_id += 1
        self.write("change", caller, id=self._change_id, api=api, request=request)
        return self._change_id

    def result(self, caller: Caller, api: str, change_id: int, response: object) -> None:
        """Record the response to a change, which the caller has passed through `loggable`."""
        self.write("result", caller, id=change_id, api=api, response=response)

    def write(self, event: str, caller: Caller, **details: object) -> None:
        """Write any event. The details must be JSON values without secrets."""
        if self.sink is None:
            return
        time = datetime.fromtimestamp(self._scheduler.now_ms() / 1000, UTC).isoformat(timespec="milliseconds")
        origin = {
            "principal": caller.principal[:MAX_TEXT_CHARS],
            "address": caller.host,
            "listener": caller.listener,
        }
        self.sink(json.dumps({"time": time, "event": event, **origin, **details}))

    def _has_budget(self, host: str) -> bool:
        if self.sink is None:
            return False
        if not self._refusals:
            self._scheduler.call_later(1_000, self._renew_budgets)
        self._refusals[host] += 1
        return self._refusals[host] <= REFUSALS_PER_SECOND

    def _renew_budgets(self) -> None:
        refusals, self._refusals = self._refusals, Counter()
        for host, count in refusals.items():
            if count > REFUSALS_PER_SECOND:
                self.write("suppressed", Caller("", host, ""), count=count - REFUSALS_PER_SECOND)


def loggable(value: Any) -> Any:
    """A message as JSON values. All bytes (salts, hashes) and the values of secret-looking settings are redacted."""
    if isinstance(value, msgspec.Struct):
        tag = value.__struct_config__.tag
        fields = {name: loggable(getattr(value, name)) for name in value.__struct_fields__}
        return fields if tag is None else {"op": tag, **fields}
    if dataclasses.is_dataclass(value):
        fields = {field.name: loggable(getattr(value, field.name)) for field in dataclasses.fields(value)}
        if "value" in fields and _SECRET_SETTING.search(getattr(value, "name", "")):
            fields["value"] = REDACTED
        # An error message may quote a refused value. The error code says enough.
        fields.pop("error_message", None)
        return fields
    match value:
        case bytes() | memoryview():
            return REDACTED
        case Enum():
            return value.name.upper()
        case tuple() | list():
            return [loggable(item) for item in value]
        case timedelta():
            return value // timedelta(milliseconds=1)
        case float():
            return value if abs(value) < float("inf") else str(value)
        case None | int():
            return value
        case _:
            return str(value)[:MAX_TEXT_CHARS]
