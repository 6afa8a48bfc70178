"""DescribeAcls (key 29), CreateAcls (key 30) and DeleteAcls (key 31; KIP-140, KIP-290)."""

from __future__ import annotations

import ipaddress
from typing import Any, Final

from broker.api.security.changes import READ_COST_US, WRITE_COST_US, answer_when_durable, check_room, write
from broker.controller.controller import Controller
from broker.net.call import Call, Steps, error_fields, stepwise
from broker.security import records
from txn.store import Delete
from wire.acls import CLUSTER_NAME, WILDCARD, Acl, AclFilter, Operation, PatternType, Permission, ResourceType
from wire.errors import ErrorCode, KafkaError
from wire.request_types import CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest

MAX_NAME_CHARS: Final = 1_024


@stepwise
def describe(node: Controller, call: Call, request: DescribeAclsRequest) -> Steps[None]:
    try:
        found = yield from _matching(node, _filter(node, request))
    except KafkaError as refused:
        call.answer(**error_fields(refused))
        return
    by_resource: dict[tuple[int, str, int], dict[str, Any]] = {}
    for acl in found:
        by_resource.setdefault(acl[:3], {**_resource(acl), "acls": []})["acls"].append(_entry(acl))
        yield 1
    call.answer(resources=list(by_resource.values()), error_message=None)


@stepwise
def create(node: Controller, call: Call, request: CreateAclsRequest) -> Steps[None]:
    results = []
    for creation in request.creations:
        try:
            put = records.put_acl(_validated(node, creation))
            if node.store.get(put.key) is None:
                check_room(node, records.ACLS, node.config.limits.acls, "ACLs")
                write(node, put)
            results.append(error_fields(None))
        except KafkaError as refused:
            results.append(error_fields(refused))
        yield WRITE_COST_US
    yield from answer_when_durable(node, call, "results", results)


@stepwise
def delete(node: Controller, call: Call, request: DeleteAclsRequest) -> Steps[None]:
    """Serve DeleteAcls.

    An ACL that several filters match is reported for the first of them.
    """
    results = []
    for one in request.filters:
        deleted: list[dict[str, Any]] = []
        try:
            for acl in (yield from _matching(node, _filter(node, one))):
                write(node, Delete(records.acl_key(acl)))
                deleted.append(_resource(acl) | _entry(acl) | error_fields(None))
                yield WRITE_COST_US
            results.append({"matching_acls": deleted, **error_fields(None)})
        except KafkaError as refused:
            results.append(error_fields(refused))
        yield READ_COST_US
    yield from answer_when_durable(node, call, "filter_results", results)


def _matching(node: Controller, selected: AclFilter) -> Steps[list[Acl]]:
    found = []
    for acl in records.all_acls(node.store):
        if selected.matches(acl):
            found.append(acl)
        yield READ_COST_US
    return sorted(found)


def _resource(acl: Acl) -> dict[str, Any]:
    return {"resource_type": acl.resource_type, "resource_name": acl.name, "pattern_type": acl.pattern}


def _entry(acl: Acl) -> dict[str, Any]:
    return {
        "principal": acl.principal,
        "host": acl.host,
        "operation": acl.operation,
        "permission_type": acl.permission,
    }


def _require_authorization(node: Controller) -> None:
    if not node.config.security.authorization:
        raise KafkaError(
            ErrorCode.security_disabled, "authorization is off; set security.authorization = true"
        )


def _filter(node: Controller, fields: Any) -> AclFilter:
    _require_authorization(node)
    try:
        return AclFilter(
            ResourceType(fields.resource_type_filter),
            fields.resource_name_filter,
            PatternType(fields.pattern_type_filter),
            fields.principal_filter,
            fields.host_filter,
            Operation(fields.operation),
            Permission(fields.permission_type),
        )
    except ValueError as error:
        raise KafkaError(ErrorCode.invalid_request, str(error)) from None


def _validated(node: Controller, creation: Any) -> Acl:
    _require_authorization(node)
    try:
        acl = Acl.from_codes(
            creation.resource_type,
            creation.resource_name,
            creation.resource_pattern_type,
            creation.principal,
            creation.host,
            creation.operation,
            creation.permission_type,
        )
        _check(acl)
    except ValueError as error:
        raise KafkaError(ErrorCode.invalid_request, str(error)) from None
    return acl


def _check(acl: Acl) -> None:
    """Raises ValueError for an ACL that could never match. Such a DENY rule would only seem to protect something."""
    if (
        acl.resource_type is ResourceType.ANY
        or acl.pattern in (PatternType.ANY, PatternType.MATCH)
        or acl.operation is Operation.ANY
        or acl.permission is Permission.ANY
    ):
        raise ValueError("ANY and MATCH are for filters; an ACL cannot contain them")
    if not acl.name or max(len(acl.name), len(acl.principal), len(acl.host)) > MAX_NAME_CHARS:
        raise ValueError(f"the names in an ACL must have 1 to {MAX_NAME_CHARS} characters")
    if acl.resource_type is ResourceType.CLUSTER and acl.name != CLUSTER_NAME:
        raise ValueError(f"the name of the cluster resource is {CLUSTER_NAME}")
    if ":" not in acl.principal:
        raise ValueError(f"the principal {acl.principal!r} has no type; write User:{acl.principal}")
    if acl.host != WILDCARD:
        try:
            ipaddress.ip_address(acl.host)
        except ValueError:
            raise ValueError(f"the host {acl.host!r} is neither an IP address nor *") from None
