"""Prints the progress of a node that is joining or leaving a cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import click

from broker.cli.admin.common import counted
from broker.metadata.cluster_view import METADATA
from broker.metadata.node_registry import NodeState
from wire.admin.cluster import Response, Status
from wire.apis import ApiKey
from wire.client.routing import Client, Unavailable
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
            return Stage(
                f"node {node} has joined: the cluster has {counted(len(one.replicas), 'node')}", is_done
            )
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
            f"node {node} is removed: the cluster has {counted(left, 'node')}. Its process exits by itself",
            True,
        )
    of_ranges = any(one.name == METADATA for one in seen.ranges)
    held = sum(node in (*one.replicas, *one.learners) for one in seen.ranges if one.name != METADATA)
    if of_ranges and held:
        waiting = "".join(f"\n  {line}" for line in seen.plan if line.startswith("waiting:"))
        return Stage(f"moving replicas off node {node}, {held} are left{waiting}")
    if any(one.leader == node for one in seen.ranges):
        return Stage(f"node {node} is transferring its leadership")
    return Stage(f"node {node} is being removed")


async def follow(
    client: Client, stage: Callable[[int, Response], Stage], node: int, timeout_s: float, as_json: bool
) -> None:
    """Poll any reachable node and print each new stage. The command fails if the last is not reached in time.

    With `as_json`, progress goes to standard error, so that standard output stays one document.
    """
    ends = time.monotonic() + timeout_s
    told = ""
    while time.monotonic() < ends:
        with suppress(Unavailable, KafkaError):
            seen: Response = await client.private_request(
                None, ApiKey.SEALOG_CLUSTER, Status(), timeout_s=5.0
            )
            client.add_bootstrap(one.address for one in seen.nodes if one.address)
            now = stage(node, seen)
            if now.said != told:
                told = now.said
                click.echo(f"  {told}", err=as_json)
            if now.is_done:
                return
        await asyncio.sleep(POLL_S)
    raise click.ClickException(
        f"not done after {timeout_s:g} s; the change continues, see `sealog cluster status`"
    )
