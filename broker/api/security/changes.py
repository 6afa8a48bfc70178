"""What the handlers that change users, ACLs and quotas share.

Each item of a request is read, checked and written within one step, so pausing between items loses no update.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from broker.api.waits import result_of
from broker.controller.controller import Controller
from broker.net.call import Call, Fields, Steps, error_fields
from txn.store import Op, StoreFailed
from wire.errors import ErrorCode, KafkaError

READ_COST_US: Final = 10
WRITE_COST_US: Final = 100


def write(node: Controller, op: Op) -> None:
    """Apply one change. Raises KafkaError."""
    try:
        node.store.apply([op])
    except StoreFailed as failure:
        raise _storage_error(failure) from failure


def check_room(node: Controller, prefix: str, limit: int, what: str) -> None:
    """Raise KafkaError(POLICY_VIOLATION) if the store already has `limit` records with this prefix."""
    if node.store.count(prefix) >= limit:
        raise KafkaError(ErrorCode.policy_violation, f"the cluster has its limit of {limit} {what}")


def answer_when_durable(node: Controller, call: Call, field: str, results: list[Fields]) -> Steps[None]:
    """Respond when everything written so far is durable and in force on this node, or has failed.

    This waits even if the request wrote nothing: an earlier request for the same change may not be durable yet.
    """
    error = yield from result_of(partial(node.store.when_durable, node.store.lsn))
    if error is not None:
        failed = error_fields(_storage_error(error))
        results = [one if one.get("error_code") else one | failed for one in results]
    call.answer(**{field: results})


def _storage_error(error: Exception) -> KafkaError:
    return KafkaError(ErrorCode.kafka_storage_error, f"the change may not have been stored: {error}")
