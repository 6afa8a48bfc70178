"""The audit log: one JSON object per line for logins, denials and administrative changes.

The log is rotated by size, so a client that could write to it without limit could erase its history. Each principal
therefore has a budget of bytes for each kind of event, and all failed logins share one. Beyond the budget, logins and
denials are only counted, in a `suppressed` event. A change is never left out: it is refused instead. The changes of
super users have no budget.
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

from broker.security.caller import Caller, owner_of
from broker.security.shares import NOT_LOGGED_IN
from storage.io.clock import Scheduler
from txn.ledger import Ledger, Resource
from wire.acls import Operation, ResourceType
from wire.apis import ApiKey

REFUSALS_PER_SECOND: Final = 50
"""Denials and failed logins that are written for one address."""
SUMMARY_INTERVAL_MS: Final = 10_000
MAX_SUMMARY_ADDRESSES: Final = 10
MAX_TEXT_CHARS: Final = 1_024
REDACTED: Final = "[redacted]"
_SECRET_SETTING: Final = re.compile(r"password|secret|jaas|token|credential|\.key$", re.IGNORECASE)

_Account = tuple[str, str]
"""A kind of event and a principal, which is "" for failed logins."""


COMMAND_CLIENT_ID: Final = "sealog-cli"
_DATA_CHANGES: Final = frozenset({ApiKey.PRODUCE, ApiKey.OFFSET_COMMIT})


def is_manual_write(api_key: int, client_id: str) -> bool:
    """Whether an operator writes records or moves offsets with the `sealog` command.

    Applications send the same requests far too often to record them, and only the client id tells the two apart.
    """
    return client_id == COMMAND_CLIENT_ID and api_key in _DATA_CHANGES


class AuditBudgetExceeded(Exception):
    """A change is refused because its principal has used up its share of the audit log."""


class AuditLog:
    """Formats audit events, and limits how fast a client can add them.

    Args:
        ledger: Has the budgets, as `Resource.AUDIT_BYTES`.
        is_restricted: Whether ACLs apply to a caller. Other callers' changes have no budget.

    Attributes:
        sink: Takes each line. None turns the audit log off.
    """

    def __init__(self, scheduler: Scheduler, ledger: Ledger, is_restricted: Callable[[Caller], bool]) -> None:
        self.sink: Callable[[str], None] | None = None
        self._scheduler = scheduler
        self._ledger = ledger
        self._is_restricted = is_restricted
        self._refusals: Counter[str] = Counter()
        self._suppressed: dict[_Account, Counter[str]] = {}
        self._change_id = 0

    def login(self, caller: Caller, mechanism: str) -> None:
        account = "login", caller.principal
        if self._admits(account, caller):
            self._write(account, "login", caller, mechanism=mechanism)

    def login_failed(self, caller: Caller, mechanism: str, reason: str) -> None:
        """`caller.principal` is only what the client claimed. `reason` must not hold a secret."""
        account = "login_failed", ""
        if self._admits(account, caller, is_refusal=True):
            self._write(account, "login_failed", caller, mechanism=mechanism, reason=reason[:MAX_TEXT_CHARS])

    def denied(
        self, caller: Caller, api: str, operation: Operation, resource_type: ResourceType, name: str
    ) -> None:
        account = "denied", caller.principal
        if self._admits(account, caller, is_refusal=True):
            self._write(
                account,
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

        Raises:
            AuditBudgetExceeded: Nothing was recorded, and the request must not run.
        """
        account = "change", caller.principal
        if self.sink is not None and self._is_restricted(caller) and not self._admits(account, caller):
            raise AuditBudgetExceeded(
                f"{caller.principal} makes changes faster than security.audit_bytes_per_s allows; try again later"
            )
        self._change_id += 1
        self._write(account, "change", caller, id=self._change_id, api=api, request=request)
        return self._change_id

    def result(self, caller: Caller, api: str, change_id: int, response: object) -> None:
        """Record the response to a change, which the caller has passed through `loggable`."""
        self._write(("change", caller.principal), "result", caller, id=change_id, api=api, response=response)

    def _write(self, account: _Account, event: str, caller: Caller, /, **details: object) -> None:
        """The details must be JSON values without secrets."""
        if self.sink is None:
            return
        time = datetime.fromtimestamp(self._scheduler.now_ms() / 1000, UTC).isoformat(timespec="milliseconds")
        origin = {
            "principal": caller.principal[:MAX_TEXT_CHARS],
            "address": caller.host,
            "listener": caller.listener,
        }
        line = json.dumps({"time": time, "event": event, **origin, **details})
        self.sink(line)
        self._ledger.spend(Resource.AUDIT_BYTES, _owner(account), len(line), account[0])

    def _admits(self, account: _Account, caller: Caller, *, is_refusal: bool = False) -> bool:
        """Whether an event may be written. If not, it is counted for the next `suppressed` event."""
        if self.sink is None:
            return False
        if is_refusal:
            if not self._refusals:
                self._scheduler.call_later(1_000, self._refusals.clear)
            self._refusals[caller.host] += 1
        is_flood = is_refusal and self._refusals[caller.host] > REFUSALS_PER_SECOND
        if not is_flood and not self._ledger.spending_refusal(
            Resource.AUDIT_BYTES, _owner(account), account[0]
        ):
            return True
        if not self._suppressed:
            self._scheduler.call_later(SUMMARY_INTERVAL_MS, self._summarize)
        addresses = self._suppressed.setdefault(account, Counter())
        fits = caller.host in addresses or len(addresses) < MAX_SUMMARY_ADDRESSES
        addresses[caller.host if fits else "other"] += 1
        return False

    def _summarize(self) -> None:
        suppressed, self._suppressed = self._suppressed, {}
        for account, addresses in suppressed.items():
            kind, principal = account
            count = addresses.total()
            origin = Caller(principal, "", "")
            self._write(account, "suppressed", origin, kind=kind, count=count, addresses=addresses)


def _owner(account: _Account) -> str:
    return owner_of(account[1] or NOT_LOGGED_IN)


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
        if "topic_config_error_code" in fields:
            # A result of CreateTopics repeats every setting of the topic, which would take kilobytes.
            del fields["configs"]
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
