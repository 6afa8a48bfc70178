"""DescribeUserScramCredentials (key 50) and AlterUserScramCredentials (key 51; KIP-554).

The client salts and hashes the password, so the broker never sees it. No response contains a salt or a key.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

from broker.api.security.changes import READ_COST_US, WRITE_COST_US, answer_when_durable, check_room, write
from broker.controller.controller import Controller
from broker.net.call import Call, Steps, error_fields, stepwise
from broker.security import records
from broker.security.caller import MAX_USER_NAME_CHARS, is_valid_user_name
from broker.security.credentials import Credential, UserCredentials
from wire.errors import ErrorCode, KafkaError
from wire.request_types import AlterUserScramCredentialsRequest, DescribeUserScramCredentialsRequest
from wire.scram import MAX_ITERATIONS, MIN_ITERATIONS, ScramMechanism

MAX_SALT_BYTES: Final = 256


@stepwise
def describe(node: Controller, call: Call, request: DescribeUserScramCredentialsRequest) -> Steps[None]:
    security = node.config.security
    names = [user.name for user in request.users or ()] or records.user_names(node.store, security)
    results: list[dict[str, Any]] = []
    for name, times in Counter(names).items():
        credentials = records.get_user(node.store, name, security)
        if times > 1:
            fields = error_fields(
                KafkaError(ErrorCode.duplicate_resource, f"the user {name!r} is named twice")
            )
        elif not credentials:
            fields = error_fields(KafkaError(ErrorCode.resource_not_found, f"there is no user {name!r}"))
        else:
            infos = [
                {"mechanism": one.mechanism.value, "iterations": one.iterations}
                for one in credentials.values()
            ]
            fields = {"credential_infos": infos, **error_fields(None)}
        results.append({"user": name, **fields})
        yield 3 * READ_COST_US
    call.answer(results=results, error_message=None)


@stepwise
def alter(node: Controller, call: Call, request: AlterUserScramCredentialsRequest) -> Steps[None]:
    """All changes to one user succeed or fail together."""
    changes: dict[str, list[Any]] = {}
    requested: tuple[Any, ...] = (*request.deletions, *request.upsertions)
    for change in requested:
        changes.setdefault(change.name, []).append(change)
        yield 1
    results = []
    for name, of_user in changes.items():
        try:
            before = records.get_user(node.store, name, node.config.security)
            after = _changed(name, before, of_user)
            if not before:
                check_room(node, records.USERS, node.config.limits.users, "users")
            write(node, records.put_user(name, after, node.config.security))
            results.append({"user": name, **error_fields(None)})
        except KafkaError as refused:
            results.append({"user": name, **error_fields(refused)})
        yield WRITE_COST_US
    yield from answer_when_durable(node, call, "results", results)


def _changed(name: str, before: UserCredentials, changes: list[Any]) -> UserCredentials:
    if not is_valid_user_name(name):
        raise KafkaError(
            ErrorCode.unacceptable_credential,
            f"a user name has 1 to {MAX_USER_NAME_CHARS} printable characters, and is neither * nor ANONYMOUS",
        )
    if len({change.mechanism for change in changes}) < len(changes):
        raise KafkaError(ErrorCode.duplicate_resource, "a credential is changed twice in one request")
    after = dict(before)
    for change in changes:
        try:
            mechanism = ScramMechanism(change.mechanism)
        except ValueError:
            raise KafkaError(ErrorCode.unsupported_sasl_mechanism, "unknown SCRAM mechanism") from None
        if hasattr(change, "salt"):
            after[mechanism] = _credential(mechanism, change)
        elif after.pop(mechanism, None) is None:
            raise KafkaError(
                ErrorCode.resource_not_found, f"{name!r} has no {mechanism.sasl_name} credential"
            )
    return after


def _credential(mechanism: ScramMechanism, upsertion: Any) -> Credential:
    if not MIN_ITERATIONS <= upsertion.iterations <= MAX_ITERATIONS:
        problem = f"the iteration count must be between {MIN_ITERATIONS} and {MAX_ITERATIONS}"
    elif not 0 < len(upsertion.salt) <= MAX_SALT_BYTES:
        problem = f"the salt must have 1 to {MAX_SALT_BYTES} bytes"
    elif len(upsertion.salted_password) != mechanism.key_bytes:
        problem = f"the salted password must have {mechanism.key_bytes} bytes"
    else:
        return Credential.from_salted_password(
            mechanism, upsertion.iterations, upsertion.salt, upsertion.salted_password
        )
    raise KafkaError(ErrorCode.unacceptable_credential, problem)
