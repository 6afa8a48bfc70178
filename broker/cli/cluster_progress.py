"""Prints the progress of a node that is joining or leaving a cluster."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from broker.cli.client import ClusterClient
from broker.cli.connect import client_security, split_servers
from broker.metadata.cluster_view import METADATA
from broker.metadata.node_registry import NodeState
from wire.admin.cluster import Response
from wire.client import AuthenticationError
from wire.errors import KafkaError

POLL_S = 0.5


class Stage(NamedTuple):
    said: str
    is_done: bool = False


def coming_in(node: int, seen: Response) -> Stage:
    """Return the stage of a joining node, given a status response."""
    record = next((one for one in seen.nodes if one.id == node), None)
    if record is None:
        return Stage(f"node {node} was removed before it joined", True)
    for one in seen.ranges:
        if node in one.replicas:
            # It becomes a voter before it is recorded as UP, and no other node can join until then.
            is_done = record.state != NodeState.JOINING
            return Stage(f"node {node} has joined: the cluster has {_count(len(one.replicas))}", is_done)
        if node in one.learners:
            return Stage(f"node {node} is catching up, {one.lag.get(node, 0):,} entries are left")
    return Stage(
        f"waiting for node {node}: run sealog serve --node-id {node} --peers {node}@{record.peer},... "
        "with the other nodes appended, an empty data directory and the cluster secret"
    )


def going_out(node: int, seen: Response) -> Stage:
    """Return the stage of a leaving node, given a status response."""
    if all(one.id != node for one in seen.nodes):
        left = max((len(one.replicas) for one in seen.ranges), default=0)
        return Stage(
            f"node {node} is removed: the cluster has {_count(left)}. Its process exits by itself", True
        )
    of_ranges = any(one.name == METADATA for one in seen.ranges)
    held = sum(node in (*one.replicas, *one.learners) for one in seen.ranges if one.name != METADATA)
    if of_ranges and held:
        waiting = "".join(f"\n  {line}" for line in seen.plan if line.startswith("waiting:"))
        return Stage(f"moving replicas off node {node}, {held} are left{waiting}")
    if any(one.leader == node for one in seen.ranges):
        return Stage(f"node {node} is transferring its leadership")
    return Stage(f"node {node} is being removed")


def _count(nodes: int) -> str:
    return f"{nodes} node{'' if nodes == 1 else 's'}"


def follow(
    server: str,
    stage: Callable[[int, Response], Stage],
    node: int,
    say: Callable[[str], None],
    *,
    timeout_s: float,
) -> bool:
    """Poll any reachable node and print each new stage. Returns False if the last is not reached in time."""
    ends = time.monotonic() + timeout_s
    servers = given = split_servers(server)
    told = ""
    while time.monotonic() < ends:
        answers = (status_of(one, timeout_s=5.0) for one in servers)
        seen = next((answer for answer in answers if answer is not None), None)
        if seen is not None and seen.controller >= 0:
            servers = [*given, *(one.address for one in seen.nodes if one.address not in ("", *given))]
            now = stage(node, seen)
            if now.said != told:
                told = now.said
                say(f"  {told}")
            if now.is_done:
                return True
        time.sleep(POLL_S)
    return False


def status_of(server: str, *, timeout_s: float) -> Response | None:
    """Return the status as `server` sees it, or None if the request fails."""
    try:
        with ClusterClient(server, security=client_security(), timeout_s=timeout_s) as client:
            return client.status()
    except (OSError, ValueError, KafkaError, AuthenticationError):
        return None
