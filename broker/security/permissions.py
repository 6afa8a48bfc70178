"""The terms in which the API table (`broker.api.table`) declares the permissions of each API."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from broker.security.screening import (
    DENIAL_CODES,
    ITEM_COST_US,
    Check,
    Items,
    Screening,
    Work,
    error,
    named_items,
    need,
    need_on_cluster,
    topic_items,
)
from wire.acls import CLUSTER_NAME, Operation, ResourceType
from wire.admin import backups, cluster, inspection, layouts, multi_producer, snapshots, tenants
from wire.admin.private_answer import Answer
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


def requires(check: Check, *more: Check) -> Rule:
    """The rule of an API that reads or writes data."""
    return Rule((check, *more), lambda _: False)


def audited(check: Check, *more: Check) -> Rule:
    """The rule of an API that makes administrative changes, which the audit log records."""
    return Rule((check, *more), _has_items)


def _has_items(request: Any) -> bool:
    """A request without items needs no permission and changes nothing, so it must not fill the audit log."""
    values = (getattr(request, field.name) for field in dataclasses.fields(request))
    return any(isinstance(value, tuple) and value for value in values)


def own_api(
    text: str,
    needs: Callable[[Any], Needs],
    reads: tuple[type, ...] | None = None,
    is_free: Callable[[Screening], bool] = lambda _: False,
) -> Rule:
    """The rule of one of sealog's own APIs. Requests of types other than `reads` are changes, if that is given."""

    def apply(screening: Screening) -> Work:
        for operation, resource_type, name in () if is_free(screening) else needs(screening.request):
            if not screening.authorize(operation, resource_type, name):
                message = (
                    f"{screening.caller.principal} may not {operation.name} {resource_type.name} {name!r}"
                )
                screening.response = Answer(error=int(DENIAL_CODES[resource_type]), message=message)
                return
            yield ITEM_COST_US

    return Rule((Check(text, apply),), lambda request: reads is not None and not isinstance(request, reads))


def multi_producer_needs(request: multi_producer.Request) -> Needs:
    yield DESCRIBE if isinstance(request, multi_producer.Describe) else WRITE, TRANSACTIONAL_ID, request.sink
    if isinstance(request, multi_producer.Enlist):
        yield WRITE, TRANSACTIONAL_ID, request.member.transactional_id
    elif isinstance(request, multi_producer.Commit):
        for member in request.members:
            yield WRITE, TRANSACTIONAL_ID, member.transactional_id
        for offset in request.offsets:
            yield READ, GROUP, offset.group
            yield READ, TOPIC, offset.topic


def layout_needs(request: layouts.Request) -> Needs:
    yield DESCRIBE if isinstance(request, layouts.Describe) else ALTER, TOPIC, request.topic


def cluster_needs(request: cluster.Request) -> Needs:
    yield DESCRIBE if isinstance(request, cluster.Status) else ALTER, CLUSTER, CLUSTER_NAME


def backup_needs(request: backups.Request) -> Needs:
    yield DESCRIBE if isinstance(request, backups.ListBackups) else ALTER, CLUSTER, CLUSTER_NAME


def snapshot_needs(request: snapshots.Request) -> Needs:
    for topic in request.topics:
        yield READ, TOPIC, topic
    for group in request.groups:
        yield DESCRIBE, GROUP, group


def inspection_needs(request: inspection.Request) -> Needs:
    if isinstance(request, inspection.DescribePartition):
        yield READ, TOPIC, request.topic
    elif isinstance(request, inspection.DescribeQueues):
        if request.name is not None:
            yield DESCRIBE, GROUP, request.name
    else:
        yield DESCRIBE, CLUSTER, CLUSTER_NAME


def in_group(operation: Operation, **fields: Any) -> Check:
    """The request needs a permission on its `group_id`. `fields` complete the response that refuses it."""
    return need(operation, GROUP, "group_id", error(**fields))


def positional_results(request_field: str, response_field: str) -> Items:
    """Items whose results are matched by position."""
    return Items(request_field, response_field, None, lambda _, code: {"error_code": code})


def refuse_users(screening: Screening, code: ErrorCode) -> Work:
    screening.respond(error_code=code)
    return screening.report("results", [{"error_code": code}] * len(screening.request.users or ()))


def refuse_credentials(screening: Screening, code: ErrorCode) -> Work:
    users = {change.name for change in (*screening.request.deletions, *screening.request.upsertions)}
    screening.respond()
    return screening.report("results", [{"user": user, "error_code": code} for user in sorted(users)])


BY_INDEX: Final = ("topics", "partitions", "partition_index")
PRODUCED: Final = topic_items(
    ("topic_data", "partition_data", "index"), ("responses", "partition_responses", "index"), base_offset=-1
)
CHECKED_BY_FETCH: Final = Check("Read on each topic", lambda _: None)
"""The handler makes this check at each read, because the topics of a fetch session are not in the request."""
COMMITTED: Final = topic_items(BY_INDEX, BY_INDEX)
BY_EPOCH: Final = ("topics", "partitions", "partition")
GROUPS: Final = named_items("groups", "groups", "group_id")
QUOTA_ENTRIES: Final = Items(
    "entries",
    "entries",
    None,
    lambda entry, code: {
        "error_code": code,
        "entity": [{"entity_type": one.entity_type, "entity_name": one.entity_name} for one in entry.entity],
    },
)
PUBLIC: Final = Rule((), lambda _: False)
"""The rule of the APIs that a client needs in order to log in."""

MULTI_PRODUCER_API: Final = own_api(
    "Write (to describe it: Describe) on the sink's name as a transactional id; Write on each member's "
    "transactional id; Read on the group and topic of each offset",
    multi_producer_needs,
)
INSPECT_API: Final = own_api(
    "Describe on the cluster, and on each resource to see its name; for one partition, Read on its topic; "
    "for share groups, only Describe on each",
    inspection_needs,
)
LAYOUT_API: Final = own_api(
    "Describe on the topic; Alter to change it", layout_needs, reads=(layouts.Describe,)
)
BACKUP_API: Final = own_api(
    "Alter on the cluster; Describe to list the backups",
    backup_needs,
    reads=(backups.ListBackups, backups.VerifyBackup),
)
SNAPSHOT_API: Final = own_api("Read on each topic; Describe on each group", snapshot_needs)
CLUSTER_API: Final = own_api(
    "Describe on the cluster, and on each topic to see its name; Alter to add, drain or remove a node",
    cluster_needs,
    reads=(cluster.Status,),
)


def tenant_needs(request: tenants.Request) -> Needs:
    yield DESCRIBE if isinstance(request, tenants.Describe) else ALTER, CLUSTER, CLUSTER_NAME


TENANTS_API: Final = own_api(
    "Describe on the cluster, except for the caller's own usage; Alter to evict",
    tenant_needs,
    reads=(tenants.Describe,),
    is_free=lambda screening: screening.request == tenants.Describe(principal=screening.caller.principal),
)


def screen(rule: Rule, screening: Screening) -> Work:
    """Apply the checks of the request's API, until one of them answers the request."""
    for one in rule.checks:
        yield from one.apply(screening) or ()
        if screening.response is not None:
            return


_REASSIGNED: Final = topic_items(BY_INDEX, ("responses", "partitions", "partition_index"))
_ELECTED: Final = topic_items(
    ("topic_partitions", "partitions", None),
    ("replica_election_results", "partition_result", "partition_id"),
    name="topic",
)


def refuse_reassignments(screening: Screening, code: ErrorCode) -> Work:
    """Refuse AlterPartitionReassignments as a whole and partition by partition, as Kafka does."""
    yield from _REASSIGNED.refuse_all(screening, code)
    screening.respond(error_code=code)


def _refuse_elections(screening: Screening, code: ErrorCode) -> Work:
    yield from _ELECTED.refuse_all(screening, code)
    screening.respond(error_code=code)


ELECT_LEADERS_API: Final = Rule(
    (need_on_cluster(ALTER, _refuse_elections),),
    # A request without a list of partitions applies to all of them.
    lambda request: request.topic_partitions != (),
)
