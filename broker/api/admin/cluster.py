"""sealog's API for cluster administration: status, add, drain and remove. See docs/raft.md, "Node membership"."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from broker.api.admin.cluster_changes import check_add, check_remove
from broker.api.admin.hidden_names import shown_range
from broker.controller.controller import Controller
from broker.health.probe import default_records, describe_nodes, describe_range, nodes_on_listener
from broker.metadata.cluster_view import RangeStatus
from broker.metadata.node_registry import Event, NodeRecord, NodeRegistry, NodeState
from broker.net.call import Call
from broker.replicas.view import RangesView
from txn.store import Conflict, StoreFailed
from wire.admin import cluster as messages
from wire.errors import ErrorCode, KafkaError


def handle(node: Controller, call: Call, request: messages.Request) -> None:
    view = node.cluster
    if isinstance(request, messages.Status):
        call.answer_private(_status(node, view, call))
        return
    if not view.has_peers:
        why = f"this is a single broker; restart it with --peers {view.node_id}@HOST:PORT to let other nodes join"
        call.answer_private(KafkaError(ErrorCode.invalid_request, why))
        return
    try:
        _change(node, call, view, request)
    except KafkaError as error:
        call.answer_private(error)
    except Conflict:
        call.answer_private(
            KafkaError(ErrorCode.invalid_update_version, "conflict with a concurrent change; try again")
        )
    except StoreFailed as failure:
        call.answer_private(KafkaError(ErrorCode.kafka_storage_error, str(failure)))


def _change(
    node: Controller,
    call: Call,
    view: RangesView,
    request: messages.Add | messages.Drain | messages.Remove,
) -> None:
    registry = NodeRegistry(node.store, node.scheduler.now_ms)
    event: Event
    changes: dict[str, str] = {}
    match request:
        case messages.Add():
            event, changes = "add", {"peer": request.peer, "rack": request.rack}
        case messages.Drain():
            event = "undrain" if request.undo else "drain"
        case messages.Remove():
            event = "cancel" if request.cancel else "remove"
    before, changed = registry.check(request.node, event, **changes)
    notes = _notes(registry, view, request) if changed is not before else ()
    # The plan for a new node shows what will happen once it has joined.
    planned = replace(changed, state=NodeState.UP.value) if event == "add" else changed
    plan = (*notes, *_plan(node, call, registry.all() | {request.node: planned}))
    if request.dry_run or changed is before:
        call.answer_private(messages.Response(plan=plan))
        return
    lsn = registry.change(request.node, event, **changes)
    assert lsn is not None

    def durable(error: Exception | None) -> None:
        if error is None:
            call.answer_private(messages.Response(plan=plan, changed=True))
        else:
            call.answer_private(KafkaError(ErrorCode.kafka_storage_error, str(error)))

    node.store.when_durable(lsn, durable)


def _notes(
    registry: NodeRegistry, view: RangesView, request: messages.Add | messages.Drain | messages.Remove
) -> tuple[str, ...]:
    """Return notices for the operator about a membership change. Raises KafkaError if it is not allowed now."""
    ranges = view.ranges()
    if not ranges or isinstance(request, messages.Drain):
        return ()
    # The first entry is the metadata group, of which every node is a member.
    if isinstance(request, messages.Add):
        return check_add(request, registry.all(), ranges[0])
    return check_remove(request, registry.all(), ranges[0], view.down_nodes())


def _shown_ranges(node: Controller, call: Call) -> Sequence[RangeStatus]:
    ranges = node.cluster.ranges()
    if not call.visibility.is_restricted:
        return ranges
    return [replace(one, name=shown_range(one.name, call.visibility, node)) for one in ranges]


def _plan(node: Controller, call: Call, nodes: dict[int, NodeRecord]) -> tuple[str, ...]:
    """Describe the running changes, and those that placement would add with these nodes."""
    plan, shown = node.placement.forecast(nodes), partial(shown_range, visibility=call.visibility, node=node)
    lines = [f"{shown(one.subject)}: {one.goal}: {one.status}" for one in node.range_changes()]
    lines += [f"{shown(move.range)}: {move}" for move in plan.moves]
    lines += [f"waiting: {shown(name)}: {reason}" for name, reason in plan.waiting]
    if plan.queued:
        lines.append(f"more moves follow: {len(plan.queued)}")
    return tuple(lines) or ("nothing to move: every range is where it should be",)


def _status(node: Controller, view: RangesView, call: Call) -> messages.Response:
    listener, ranges = call.caller.listener, _shown_ranges(node, call)
    registry = NodeRegistry(node.store, node.scheduler.now_ms)
    nodes = default_records(view) | registry.all()
    return messages.Response(
        cluster_id=node.cluster_id,
        node_id=view.node_id,
        controller=view.controller(),
        nodes=nodes_on_listener(describe_nodes(view, registry), view, listener),
        ranges=tuple(describe_range(one) for one in ranges),
        plan=_plan(node, call, nodes),
    )
