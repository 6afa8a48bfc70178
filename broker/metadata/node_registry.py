"""The records of the cluster's nodes, stored under `/nodes/<id>`, and their state machine (`TRANSITIONS`).

A founder is UP from the start. Any other node is added as JOINING before it starts; the "arrive" event records its
directory id. A DRAINING node stays a member but gives up its leaderships and replicas. A LEAVING node does the same and
then becomes REMOVED, unless the removal is cancelled. That record is kept, so that a removed node cannot rejoin by
itself.

Only a long downtime is recorded (`NodeRecord.dead`). The caller passes the current liveness to `views`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from typing import Any, Literal, cast

from broker.metadata.placement import NodeView, State
from txn import keys
from txn.store import ABSENT, MetaStore, Put
from wire.errors import ErrorCode, KafkaError


class NodeState(StrEnum):
    JOINING = "JOINING"
    UP = "UP"
    DRAINING = "DRAINING"
    LEAVING = "LEAVING"
    REMOVED = "REMOVED"


Event = Literal["found", "add", "arrive", "start", "drain", "undrain", "remove", "cancel", "emptied"]

TRANSITIONS: Mapping[tuple[NodeState | None, Event], NodeState] = {
    (None, "found"): NodeState.UP,
    (None, "add"): NodeState.JOINING,
    (NodeState.REMOVED, "add"): NodeState.JOINING,
    (NodeState.JOINING, "arrive"): NodeState.JOINING,
    (NodeState.JOINING, "start"): NodeState.UP,
    (NodeState.UP, "start"): NodeState.UP,
    (NodeState.DRAINING, "start"): NodeState.DRAINING,
    (NodeState.LEAVING, "start"): NodeState.LEAVING,
    (NodeState.UP, "drain"): NodeState.DRAINING,
    (NodeState.DRAINING, "undrain"): NodeState.UP,
    (NodeState.JOINING, "remove"): NodeState.LEAVING,
    (NodeState.UP, "remove"): NodeState.LEAVING,
    (NodeState.DRAINING, "remove"): NodeState.LEAVING,
    (NodeState.LEAVING, "cancel"): NodeState.UP,
    (NodeState.LEAVING, "emptied"): NodeState.REMOVED,
}

REPEATS: Mapping[Event, Collection[NodeState]] = {
    "found": (NodeState.UP, NodeState.DRAINING, NodeState.LEAVING),
    "add": (NodeState.JOINING,),
    "drain": (NodeState.DRAINING,),
    "undrain": (NodeState.UP,),
    "cancel": (NodeState.UP, NodeState.DRAINING),
    "remove": (NodeState.LEAVING, NodeState.REMOVED),
}
"""The states in which an event has already happened. Repeating it there succeeds and changes nothing."""

STAYING = (NodeState.JOINING, NodeState.UP)

_PLACEMENT: Mapping[NodeState, State] = {
    NodeState.UP: "up",
    NodeState.DRAINING: "draining",
    NodeState.LEAVING: "leaving",
}


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """One node. `address` (for clients) and `peer` (for nodes) are HOST:PORT, or empty while unknown."""

    state: str
    address: str = ""
    peer: str = ""
    rack: str = ""
    since_ms: int = 0
    """When the node entered this state, on the wall clock."""
    folder: str = ""
    """The directory id with which the node joined. It may only ever run with that data directory."""
    dead: bool = False
    """The node has been down for longer than `dead_node_timeout_ms`."""

    @property
    def node_state(self) -> NodeState:
        return NodeState(self.state)


def after(record: NodeRecord | None, event: Event, now_ms: int, **changes: str) -> NodeRecord:
    """Return the record after `event`, or the same object if nothing changes.

    Args:
        changes: New values of fields.

    Raises:
        KafkaError: INVALID_REQUEST if the event is not possible in the node's state.
    """
    node_state = record.node_state if record is not None else None
    if record is not None and node_state in REPEATS.get(event, ()):
        return record
    target = TRANSITIONS.get((node_state, event))
    if target is None:
        now = "is not known" if node_state is None else f"is {node_state.lower()}"
        raise KafkaError(ErrorCode.invalid_request, f"the node {now}: {event} is not possible")
    base = record if record is not None and event != "add" else NodeRecord(target.value)
    changed = replace(base, **cast(dict[str, Any], changes))
    if record is None or target is not node_state:
        changed = replace(changed, state=target.value, since_ms=now_ms)
    return record if changed == record else changed


def is_removed(store: MetaStore, node_id: int) -> bool:
    """Return whether the node's record in `store` is REMOVED."""
    record = store.get(keys.cluster_node(node_id))
    return record is not None and NodeRecord(**record.value).node_state is NodeState.REMOVED


class NodeRegistry:
    """Reads and changes the node records. Writes are conditional: of two concurrent ones, one fails and may be
    retried."""

    def __init__(self, store: MetaStore, now_ms: Callable[[], int]) -> None:
        self._store = store
        self._now_ms = now_ms

    def all(self) -> dict[int, NodeRecord]:
        """Return all records by node id, including those of removed nodes."""
        return {
            keys.parse_cluster_node(key): NodeRecord(**record.value)
            for key, record in self._store.scan(keys.NODES)
        }

    def check(self, node_id: int, event: Event, **changes: str) -> tuple[NodeRecord | None, NodeRecord]:
        """Return the node's current record and the record after `event`, without writing.

        Raises:
            KafkaError: INVALID_REQUEST if the event is not possible, or would leave no node to hold replicas.
        """
        nodes = self.all()
        before = nodes.get(node_id)
        changed = after(before, event, self._now_ms(), **changes)
        if event in ("drain", "remove") and changed is not before:
            others = [one for number, one in nodes.items() if number != node_id and one.node_state in STAYING]
            if not others:
                raise KafkaError(ErrorCode.invalid_request, "no other node would stay")
        return before, changed

    def change(self, node_id: int, event: Event, **changes: str) -> int | None:
        """Apply `event`. Return the index of the write, or None if nothing changed.

        Raises:
            KafkaError: As in `check`.
            StoreFailed, Conflict: The write failed.
        """
        before, changed = self.check(node_id, event, **changes)
        return None if changed is before else self._write(node_id, changed)

    def set_dead(self, node_id: int, dead: bool) -> None:
        """Set `NodeRecord.dead` of a known node. Raises StoreFailed or Conflict."""
        self._write(node_id, replace(self.all()[node_id], dead=dead))

    def _write(self, node_id: int, changed: NodeRecord) -> int:
        key = keys.cluster_node(node_id)
        found = self._store.get(key)
        expect = found.version if found is not None else ABSENT
        return self._store.apply([Put(key, asdict(changed), expect)]).lsn


def views(nodes: Mapping[int, NodeRecord], away: Collection[int]) -> list[NodeView]:
    """Return the nodes as placement sees them, without JOINING and REMOVED ones. `away` are the nodes that are down."""
    found = []
    for number, record in sorted(nodes.items()):
        state = _PLACEMENT.get(record.node_state)
        if state is None:
            continue
        is_down = number in away
        if is_down and state != "leaving":
            state = "away"
        found.append(
            NodeView(number, record.rack or None, state, record.since_ms, is_down, is_down and record.dead)
        )
    return found
