"""The health of a whole cluster, merged from what each node reports about itself."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final, Literal

from msgspec import Struct

from broker.admin.survey import survey
from broker.health.monitor import CHECK_INTERVAL_MS, is_leaderless
from broker.monitoring.problems import Kind, worst_first
from wire.admin.cluster import LayoutChange, Node, Range
from wire.admin.inspection import DescribeNode, NodeStatus, Problem, Throughput
from wire.apis import ApiKey
from wire.client.routing import Client

_RATES: Final = tuple(name for name in Throughput.__struct_fields__ if name != "time_ms")


class NodeOverview(Struct, frozen=True, kw_only=True):
    """One member. The optional fields are None if it did not answer."""

    id: int
    address: str
    rack: str
    state: str
    """Its membership: "up", "joining", "draining" or "leaving"."""
    state_since_ms: int
    status: Literal["ready", "not ready", "starting", "stopping", "unreachable"]
    leads: int
    replicas: int
    started_ms: int | None
    connections: int | None
    disk_total_bytes: int | None
    disk_free_bytes: int | None


class Overview(Struct, frozen=True, kw_only=True):
    """A cluster at one moment. `health` follows the worst problem. `controller` is -1 if there is none."""

    cluster_id: str
    controller: int
    now_ms: int
    health: Literal["healthy", "degraded", "critical"]
    topics: int
    partitions: int
    open_transactions: int
    last_backup_ms: int | None
    """When the newest complete backup began."""
    problems: list[Problem]
    nodes: list[NodeOverview]
    ranges: list[Range]
    throughput: list[Throughput]
    changes: tuple[LayoutChange, ...] = ()


async def describe_cluster(client: Client) -> Overview:
    """Ask every node for its status. Works without a controller, as long as one bootstrap node answers."""

    async def status(address: str | None) -> NodeStatus:
        found: NodeStatus = (
            await client.private_request(address, ApiKey.SEALOG_INSPECT, DescribeNode())
        ).node
        return found

    first = await status(None)
    others = {node.id: node.address for node in first.nodes if node.id != first.node_id and node.address}
    return merge({first.node_id: first} | await survey(others, lambda _, address: status(address)))


def merge(reports: Mapping[int, NodeStatus]) -> Overview:
    """Combine the reports of the nodes that answered, of which there must be one."""
    first = next(iter(reports.values()))
    best = next((one for one in reports.values() if one.controller == one.node_id), first)
    silent = {node.id for node in best.nodes if node.id not in reports}
    ranges = _merge_ranges(reports.values())
    problems = _merge_problems(reports.values(), silent, first)
    down = silent & {node.id for node in best.nodes if node.away}
    leads = Counter(one.leader for one in ranges if not is_leaderless(one, down))
    holds = Counter(node for one in ranges for node in (*one.replicas, *one.learners))
    severities = {problem.severity for problem in problems}
    return Overview(
        cluster_id=best.cluster_id,
        controller=best.controller,
        now_ms=first.now_ms,
        health="critical"
        if "critical" in severities
        else "degraded"
        if "warning" in severities
        else "healthy",
        topics=best.topics,
        partitions=best.partitions,
        open_transactions=sum(one.open_transactions for one in reports.values()),
        last_backup_ms=best.last_backup_ms,
        problems=problems,
        nodes=[_node(node, reports.get(node.id), leads[node.id], holds[node.id]) for node in best.nodes],
        ranges=ranges,
        changes=best.changes,
        throughput=_merge_throughput(reports.values()),
    )


def _node(node: Node, report: NodeStatus | None, leads: int, replicas: int) -> NodeOverview:
    status: Literal["ready", "not ready", "starting", "stopping", "unreachable"]
    if report is None:
        status = "unreachable"
    elif report.phase == "serving":
        status = "ready" if report.ready else "not ready"
    else:
        status = report.phase
    has_disk = report is not None and report.disk_total_bytes >= 0
    return NodeOverview(
        id=node.id,
        address=node.address,
        rack=node.rack,
        state=node.state.lower(),
        state_since_ms=node.since_ms,
        status=status,
        leads=leads,
        replicas=replicas,
        started_ms=report.started_ms if report else None,
        connections=report.connections if report else None,
        disk_total_bytes=report.disk_total_bytes if report and has_disk else None,
        disk_free_bytes=report.disk_free_bytes if report and has_disk else None,
    )


def _merge_ranges(reports: Iterable[NodeStatus]) -> list[Range]:
    """The report with the highest epoch wins. Within an epoch the leader's does, because only it knows the lag."""
    best: dict[str, tuple[tuple[int, bool], Range]] = {}
    for report in reports:
        for one in report.ranges:
            rank = one.epoch, one.leader == report.node_id
            if one.name not in best or rank > best[one.name][0]:
                best[one.name] = rank, one
    return [one for _, one in best.values()]


def _merge_problems(
    reports: Iterable[NodeStatus], silent: Collection[int], asked: NodeStatus
) -> list[Problem]:
    """Several nodes see the same leaderless range or dead node. Each is listed once, with its earliest start."""
    found: dict[tuple[str, str], Problem] = {}
    for problem in sorted(
        (one for report in reports for one in report.problems), key=lambda one: one.since_ms
    ):
        found.setdefault((problem.kind, problem.subject), problem)
    kind = Kind.NODE_UNREACHABLE
    for node_id in silent:
        problem = Problem(
            kind=kind.label,
            severity=kind.value.severity,
            subject=f"node {node_id}",
            message=f"node {node_id} does not answer at its client address",
            node=asked.node_id,
            since_ms=asked.now_ms,
        )
        found.setdefault((problem.kind, problem.subject), problem)
    return worst_first(found.values())


def _merge_throughput(reports: Collection[NodeStatus]) -> list[Throughput]:
    """Nodes sample at different moments, so their rates are added up on a common grid."""
    histories = [report.throughput for report in reports if report.throughput]
    if not histories:
        return []
    step = CHECK_INTERVAL_MS
    # The grid ends at the last moment that every node has sampled, or the total would dip at the end.
    end = min(history[-1].time_ms for history in histories) // step * step
    start = max(min(history[0].time_ms for history in histories) // step * step, end - 300_000)
    merged = []
    for time_ms in range(start, end + 1, step):
        covering = [
            next(sample for sample in history if sample.time_ms >= time_ms)
            for history in histories
            if history[0].time_ms - step <= time_ms
        ]
        rates = {name: sum(getattr(sample, name) for sample in covering) for name in _RATES}
        merged.append(Throughput(time_ms=time_ms, **rates))
    return merged
