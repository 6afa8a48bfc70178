"""Asks many nodes at once, without waiting long for any of them."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, TypeVar

from wire.apis import ApiKey
from wire.client.metadata import address_of
from wire.client.routing import Client, Unavailable, check

T = TypeVar("T")

SURVEY_TIMEOUT_S: Final = 3.0
"""For a request that goes to every node. One frozen node must not hold up the report about it."""


async def survey(nodes: Mapping[int, str], ask: Callable[[int, str], Awaitable[T]]) -> dict[int, T]:
    """Call `ask(node id, address)` for all nodes at once. Nodes that are unavailable are missing from the result."""

    async def attempt(node_id: int, address: str) -> list[tuple[int, T]]:
        try:
            async with asyncio.timeout(SURVEY_TIMEOUT_S):
                return [(node_id, await ask(node_id, address))]
        except (Unavailable, TimeoutError):
            return []

    answers = await asyncio.gather(*itertools.starmap(attempt, nodes.items()))
    return dict(itertools.chain.from_iterable(answers))


async def live_nodes(client: Client) -> dict[int, str]:
    """Return the address of each node that is up, by id."""
    # Metadata lists a node for a minute after it has failed, long after others have taken over its shards.
    cluster = await client.request(None, ApiKey.DESCRIBE_CLUSTER, include_fenced_brokers=True)
    check(cluster.error_code, cluster.error_message)
    return {one.broker_id: address_of(one) for one in cluster.brokers if not one.is_fenced}


async def ask_coordinators(client: Client, ask: Callable[[int, str], Awaitable[T]]) -> list[T]:
    """Like `survey` over the live nodes, each of which may coordinate some groups and transactions.

    Raises:
        Unavailable: A node does not answer. A list without its part would look complete.
    """
    nodes = await live_nodes(client)
    answers = await survey(nodes, ask)
    if silent := sorted(nodes.keys() - answers.keys()):
        raise Unavailable(f"the coordinator on node {silent[0]} does not answer")
    return list(answers.values())
