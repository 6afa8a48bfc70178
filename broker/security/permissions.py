"""The permissions that each API requires. They follow Apache Kafka 4.3, error code by error code.

Every API in `wire.apis.APIS` has a row here. With authorization on, a request for an API without one is never served.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from broker.security import coordinator_checks, topic_checks
from broker.security.screening import (
    DENIAL_CODES,
    ITEM_COST_US,
    Check,
    Items,
    Screening,
    Work,
    error,
    list_describable,
    named_items,
    need,
    need_on_cluster,
    need_on_each,
    topic_items,
    unless_on_cluster,
)
from wire.acls import CLUSTER_NAME, Operation, ResourceType
from wire.admin import cluster, inspection, layouts, multi_producer
from wire.admin.private_answer import Answer
from wire.apis import ApiKey
from wire.errors import ErrorCode

TOPIC, GROUP, CLUSTER = ResourceType.TOPIC, ResourceType.GROUP, ResourceType.CLUSTER
TRANSACTIONAL_ID = ResourceType.TRANSACTIONAL_ID
READ, WRITE, DESCRIBE = Operation.READ, Operation.WRITE, Operation.DESCRIBE
ALTER, DELETE, CLUSTER_ACTION = Operation.ALTER, Operation.DELETE, Operation.CLUSTER_ACTION

Needs = Iterator[tuple[Operation, ResourceType, str]]


class Rule(NamedTuple):
    """What one API requires."""

    checks: tuple[Check, ...]
    """Applied in order, until one answers the request."""
    is_change: Callable[[Any], bool]
    """Whether a request is an administrative change, which the audit log records."""


def _rule(*checks: Check) -> Rule:
    return Rule(checks, lambda _: False)


def _change(*checks: Check) -> Rule:
    return Rule(checks, _has_items)


def _has_items(request: Any) -> bool:
    """A request without items needs no permission and changes nothing, so it must not fill the audit log."""
    values = (getattr(request, field.name) for field in dataclasses.fields(request))
    return any(isinstance(value, tuple) and value for value in values)


def _own_api(text: str, needs: Callable[[Any], Needs], reads: tuple[type, ...] | None = None) -> Rule:
    """The rule of one of sealog's own APIs. Requests of types other than `reads` are changes, if that is given."""

    def apply(screening: Screening) -> Work:
        for operation, resource_type, name in needs(screening.request):
            if not screening.authorize(operation, resource_type, name):
                message = (
                    f"{screening.caller.principal} may not {operation.name} {resource_type.name} {name!r}"
                )
                screening.response = Answer(error=int(DENIAL_CODES[resource_type]), message=message)
                return
            yield ITEM_COST_US

    return Rule((Check(text, apply),), lambda request: reads is not None and not isinstance(request, reads))


def _multi_producer_needs(request: multi_producer.Request) -> Needs:
    yield DESCRIBE if isinstance(request, multi_producer.Describe) else WRITE, TRANSACTIONAL_ID, request.sink
    if isinstance(request, multi_producer.Enlist):
        yield WRITE, TRANSACTIONAL_ID, request.member.transactional_id
    elif isinstance(request, multi_producer.Commit):
        for member in request.members:
            yield WRITE, TRANSACTIONAL_ID, member.transactional_id
        for offset in request.offsets:
            yield READ, GROUP, offset.group
            yield READ, TOPIC, offset.topic


def _layout_needs(request: layouts.Request) -> Needs:
    yield DESCRIBE if isinstance(request, layouts.Describe) else ALTER, TOPIC, request.topic


def _cluster_needs(request: cluster.Request) -> Needs:
    yield DESCRIBE if isinstance(request, cluster.Status) else ALTER, CLUSTER, CLUSTER_NAME


def _inspection_needs(request: inspection.Request) -> Needs:
    if isinstance(request, inspection.DescribePartition):
        yield READ, TOPIC, request.topic
    else:
        yield DESCRIBE, CLUSTER, CLUSTER_NAME


def _in_group(operation: Operation, **fields: Any) -> Check:
    return need(operation, GROUP, "group_id", error(**fields))


def _results(request_field: str, response_field: str) -> Items:
    """Items whose results are matched by position."""
    return Items(request_field, response_field, None, lambda _, code: {"error_code": code})


def _refuse_users(screening: Screening, code: ErrorCode) -> Work:
    screening.respond(error_code=code)
    return screening.report("results", [{"error_code": code}] * len(screening.request.users or ()))


def _refuse_credentials(screening: Screening, code: ErrorCode) -> Work:
    users = {change.name for change in (*screening.request.deletions, *screening.request.upsertions)}
    screening.respond()
    return screening.report("results", [{"user": user, "error_code": code} for user in sorted(users)])


_BY_INDEX: Final = ("topics", "partitions", "partition_index")
_PRODUCED: Final = topic_items(
    ("topic_data", "partition_data", "index"), ("responses", "partition_responses", "index"), base_offset=-1
)
_FETCHED: Final = topic_items(
    ("topics", "partitions", "partition"),
    ("responses", "partitions", "partition_index"),
    name="topic",
    high_watermark=-1,
    records=b"",
)
_COMMITTED: Final = topic_items(_BY_INDEX, _BY_INDEX)
_BY_EPOCH: Final = ("topics", "partitions", "partition")
_GROUPS: Final = named_items("groups", "groups", "group_id")
_QUOTA_ENTRIES: Final = Items(
    "entries",
    "entries",
    None,
    lambda entry, code: {
        "error_code": code,
        "entity": [{"entity_type": one.entity_type, "entity_name": one.entity_name} for one in entry.entity],
    },
)
_PUBLIC: Final = _rule()

PERMISSIONS: Final[Mapping[int, Rule]] = {
    ApiKey.PRODUCE: _rule(
        need(WRITE, TRANSACTIONAL_ID, "transactional_id", _PRODUCED.refuse_all),
        need_on_each(WRITE, TOPIC, _PRODUCED),
    ),
    ApiKey.FETCH: _rule(need_on_each(READ, TOPIC, _FETCHED)),
    ApiKey.LIST_OFFSETS: _rule(need_on_each(DESCRIBE, TOPIC, topic_items(_BY_INDEX, _BY_INDEX))),
    ApiKey.METADATA: _rule(topic_checks.metadata),
    ApiKey.OFFSET_COMMIT: _rule(
        need(READ, GROUP, "group_id", _COMMITTED.refuse_all), need_on_each(READ, TOPIC, _COMMITTED)
    ),
    ApiKey.OFFSET_FETCH: _rule(coordinator_checks.offset_fetch),
    ApiKey.FIND_COORDINATOR: _rule(coordinator_checks.find_coordinator),
    ApiKey.JOIN_GROUP: _rule(_in_group(READ, protocol_name="")),
    ApiKey.HEARTBEAT: _rule(_in_group(READ)),
    ApiKey.LEAVE_GROUP: _rule(_in_group(READ)),
    ApiKey.SYNC_GROUP: _rule(_in_group(READ)),
    ApiKey.DESCRIBE_GROUPS: _rule(
        need_on_each(DESCRIBE, GROUP, _GROUPS), coordinator_checks.group_operations
    ),
    ApiKey.LIST_GROUPS: _rule(unless_on_cluster(DESCRIBE, list_describable(GROUP, "groups", "group_id"))),
    ApiKey.SASL_HANDSHAKE: _PUBLIC,
    ApiKey.API_VERSIONS: _PUBLIC,
    ApiKey.CREATE_TOPICS: _change(topic_checks.create_topics),
    ApiKey.DELETE_TOPICS: _change(topic_checks.delete_topics),
    ApiKey.DELETE_RECORDS: _change(
        need_on_each(DELETE, TOPIC, topic_items(_BY_INDEX, _BY_INDEX, low_watermark=-1))
    ),
    ApiKey.INIT_PRODUCER_ID: _rule(coordinator_checks.init_producer_id),
    ApiKey.OFFSET_FOR_LEADER_EPOCH: _rule(
        unless_on_cluster(
            CLUSTER_ACTION, need_on_each(DESCRIBE, TOPIC, topic_items(_BY_EPOCH, _BY_EPOCH, name="topic"))
        )
    ),
    ApiKey.ADD_PARTITIONS_TO_TXN: _rule(coordinator_checks.add_partitions_to_txn),
    ApiKey.ADD_OFFSETS_TO_TXN: _rule(
        need(WRITE, TRANSACTIONAL_ID, "transactional_id", error()), _in_group(READ)
    ),
    ApiKey.END_TXN: _rule(need(WRITE, TRANSACTIONAL_ID, "transactional_id", error())),
    ApiKey.WRITE_TXN_MARKERS: _change(
        unless_on_cluster(CLUSTER_ACTION, need_on_cluster(ALTER, coordinator_checks.refuse_markers))
    ),
    ApiKey.TXN_OFFSET_COMMIT: _rule(
        need(WRITE, TRANSACTIONAL_ID, "transactional_id", _COMMITTED.refuse_all),
        need(READ, GROUP, "group_id", _COMMITTED.refuse_all),
        need_on_each(READ, TOPIC, _COMMITTED),
    ),
    ApiKey.DESCRIBE_ACLS: _rule(need_on_cluster(DESCRIBE, error())),
    ApiKey.CREATE_ACLS: _change(need_on_cluster(ALTER, _results("creations", "results").refuse_all)),
    ApiKey.DELETE_ACLS: _change(need_on_cluster(ALTER, _results("filters", "filter_results").refuse_all)),
    ApiKey.DESCRIBE_CONFIGS: _rule(topic_checks.configs(Operation.DESCRIBE_CONFIGS, "results")),
    ApiKey.ALTER_CONFIGS: _change(topic_checks.configs(Operation.ALTER_CONFIGS, "responses")),
    ApiKey.DESCRIBE_LOG_DIRS: _rule(need_on_cluster(DESCRIBE, error())),
    ApiKey.SASL_AUTHENTICATE: _PUBLIC,
    ApiKey.CREATE_PARTITIONS: _change(
        need_on_each(ALTER, TOPIC, named_items("topics", "results", "name", "name"))
    ),
    ApiKey.DELETE_GROUPS: _change(
        need_on_each(DELETE, GROUP, named_items("groups_names", "results", "group_id"))
    ),
    ApiKey.INCREMENTAL_ALTER_CONFIGS: _change(topic_checks.configs(Operation.ALTER_CONFIGS, "responses")),
    ApiKey.OFFSET_DELETE: _change(
        _in_group(DELETE), coordinator_checks.offset_delete(need_on_each(READ, TOPIC, _COMMITTED))
    ),
    ApiKey.DESCRIBE_CLIENT_QUOTAS: _rule(need_on_cluster(Operation.DESCRIBE_CONFIGS, error())),
    ApiKey.ALTER_CLIENT_QUOTAS: _change(need_on_cluster(Operation.ALTER_CONFIGS, _QUOTA_ENTRIES.refuse_all)),
    ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: _rule(need_on_cluster(DESCRIBE, _refuse_users)),
    ApiKey.ALTER_USER_SCRAM_CREDENTIALS: _change(need_on_cluster(ALTER, _refuse_credentials)),
    ApiKey.DESCRIBE_CLUSTER: _rule(topic_checks.cluster_operations),
    ApiKey.DESCRIBE_PRODUCERS: _rule(
        need_on_each(READ, TOPIC, topic_items(("topics", "partition_indexes", None), _BY_INDEX))
    ),
    ApiKey.DESCRIBE_TRANSACTIONS: _rule(
        need_on_each(
            DESCRIBE,
            TRANSACTIONAL_ID,
            named_items("transactional_ids", "transaction_states", "transactional_id"),
        ),
        coordinator_checks.transaction_topics,
    ),
    ApiKey.LIST_TRANSACTIONS: _rule(
        list_describable(TRANSACTIONAL_ID, "transaction_states", "transactional_id")
    ),
    ApiKey.CONSUMER_GROUP_HEARTBEAT: _rule(_in_group(READ), coordinator_checks.subscription),
    ApiKey.CONSUMER_GROUP_DESCRIBE: _rule(
        need_on_each(DESCRIBE, GROUP, named_items("group_ids", "groups", "group_id")),
        coordinator_checks.assigned_topics,
        coordinator_checks.group_operations,
    ),
    ApiKey.DESCRIBE_TOPIC_PARTITIONS: _rule(topic_checks.describe_topic_partitions),
    ApiKey.SEALOG_MULTI_PRODUCER: _own_api(
        "Write (to describe it: Describe) on the sink's name as a transactional id; Write on each member's "
        "transactional id; Read on the group and topic of each offset",
        _multi_producer_needs,
    ),
    ApiKey.SEALOG_INSPECT: _own_api(
        "Describe on the cluster; for one partition, Read on its topic", _inspection_needs
    ),
    ApiKey.SEALOG_LAYOUT: _own_api(
        "Describe on the topic; Alter to split, merge or seal", _layout_needs, reads=(layouts.Describe,)
    ),
    ApiKey.SEALOG_CLUSTER: _own_api(
        "Describe on the cluster; Alter to add, drain or remove a node",
        _cluster_needs,
        reads=(cluster.Status,),
    ),
}


def screen(screening: Screening) -> Work:
    """Apply the checks of the request's API. Raises KeyError if the API has no row in `PERMISSIONS`."""
    for one in PERMISSIONS[screening.api_key].checks:
        yield from one.apply(screening) or ()
        if screening.response is not None:
            return
