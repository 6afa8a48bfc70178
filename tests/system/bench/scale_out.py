"""`python -m tests.system.bench.scale_out`: how the cost of a transaction changes with the size of the cluster.

Each node adds the same load: `PRODUCERS_PER_NODE` producers and one range of a topic with replication factor 3. A
transaction writes to four partitions in three ranges. Instructions are counted as in `counts`.
"""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from broker.peers.transactions import TransactionMessages
from tests.support.sim.deployment import new_topic
from tests.support.sim.node import SimClient
from tests.system.bench.cluster_load import ClusterLoad
from tests.system.bench.counts import ROOT, WARM_UP, count
from wire.apis import ApiKey

NODE_COUNTS = (3, 5, 9)
PRODUCERS_PER_NODE = 6
TRACED_PER_NODE = 24
"""Counting instructions is slow, so it covers only the last of the transactions."""
TRANSACTIONS_PER_NODE = 120
"""These take about 250 ms, which includes background work such as resolution."""
IMAGE = ROOT / "docs/images/scale-out.png"


class Result(NamedTuple):
    """The counts are per transaction. `shares` is each node's work relative to the mean."""

    instructions: float
    messages: float
    commit_messages: float
    """The part of `messages` that passes between coordinators and participants."""
    shares: list[float]


class AttributedLoad(ClusterLoad):
    """Knows which node is running, by wrapping every way into a node."""

    def __init__(self, nodes: int) -> None:
        self.instructions: Counter[int] = Counter()
        # Range r has partitions 2r and 2r + 1.
        producers = [
            [(2 * number + step) % (2 * nodes) for step in (0, 1, 2, 4)]
            for number in range(PRODUCERS_PER_NODE * nodes)
        ]
        super().__init__(nodes, 2 * nodes, producers)
        for node, member in self._cluster.members.items():
            member.received = partial(self._run_on, node, member.received)
            member.received_beats = partial(self._run_on, node, member.received_beats)

    def create_topic(self, partitions: int) -> None:
        """Let each node lead one range from the start. Placement would need its cooldown of 30 s to get there."""
        nodes = len(self._cluster.names)
        assignment = [[(index // 2 + step) % nodes for step in range(3)] for index in range(partitions)]
        client = self._cluster.client(self._cluster.controller().node_id)
        client.ask(ApiKey.CREATE_TOPICS, 7, topics=[new_topic("t", assignment=assignment)], timeout=30_000)

    def connect(self, node: int) -> SimClient:
        client = super().connect(node)
        client.send = partial(self._run_on, node, client.send)
        return client

    def _run_on(self, node: int, function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        self._cluster.scheduler.running = self._cluster.processes[node]
        return function(*args, **named)

    def count_instruction(self) -> None:
        self.instructions[int(self._cluster.scheduler.running.name)] += 1


def measure(nodes: int) -> Result:
    load, times, transactions = AttributedLoad(nodes), TRACED_PER_NODE * nodes, TRANSACTIONS_PER_NODE * nodes
    for _ in range(transactions - times - WARM_UP):
        load.transact()
    total = count(load.transact, times, on_instruction=load.count_instruction).total()
    shares = [load.instructions[node] * nodes / total for node in range(nodes)]
    commit_messages = load.messages[TransactionMessages.__name__]
    return Result(total / times, load.messages.total() / transactions, commit_messages / transactions, shares)


def plot(results: dict[int, Result]) -> None:
    """Write `IMAGE`. Needs matplotlib, from the `bench` extra."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 2.9), layout="constrained")
    labels = [f"{nodes} nodes" for nodes in results]
    panels = {
        "Instructions per transaction": ([one.instructions for one in results.values()], "{:,.0f}"),
        "Messages per transaction": ([one.messages for one in results.values()], "{:.1f}"),
        "Busiest node / mean": ([max(one.shares) for one in results.values()], "{:.2f}"),
    }
    for axes, (title, (values, style)) in zip(figure.subplots(1, 3), panels.items(), strict=True):
        axes.bar_label(axes.bar(labels, values, width=0.6), fmt=style)
        axes.set_title(title, fontsize=11)
        axes.margins(y=0.12)
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(IMAGE, dpi=100)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--plot", action="store_true", help=f"write {IMAGE.relative_to(ROOT)}")
    options = parser.parse_args()
    results = {nodes: measure(nodes) for nodes in NODE_COUNTS}
    for nodes, one in results.items():
        shares = " ".join(f"{share:.2f}" for share in one.shares)
        print(
            f"{nodes} nodes: {one.instructions:,.0f} instructions, {one.messages:.1f} messages; by node: {shares}"
        )
    if options.plot:
        plot(results)


if __name__ == "__main__":
    main()
