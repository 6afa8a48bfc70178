"""ElectLeaders (key 43; KIP-183, KIP-460): return partitions to their preferred leader, the first replica.

A preferred election is a Raft leadership transfer, so all partitions of a range move together. An unclean election
never succeeds, because Raft cannot elect a leader without a majority.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, Final

from broker.api.waits import next_change
from broker.controller.controller import Controller
from broker.metadata.cluster_view import NO_NODE
from broker.net.call import Call, Steps, error_fields, stepwise
from txn.participant.partition import Partition
from wire.errors import ErrorCode, KafkaError
from wire.request_types import ElectLeadersRequest

PREFERRED, UNCLEAN = 0, 1
MAX_WAIT_MS: Final = 15_000
"""Caps the request's timeout."""
MAX_TRANSFERRING: Final = 256
"""Partitions whose transfer is requested at a time. Each transfer briefly holds back the writes to its range."""
_PARTITION_COST_US: Final = 40
_NOT_NEEDED: Final = KafkaError(ErrorCode.election_not_needed, "the partition needs no election")

Results = dict[str, dict[int, KafkaError | None]]


@stepwise
def handle(node: Controller, call: Call, request: ElectLeadersRequest) -> Steps[None]:
    """Respond when the preferred leaders lead, or with REQUEST_TIMED_OUT for those that do not in time.

    A request for all partitions covers the topics that the caller may describe.
    """
    kind = getattr(request, "election_type", PREFERRED)
    wait_ms = min(request.timeout.total_seconds() * 1000, MAX_WAIT_MS)
    deadline_ms = node.scheduler.monotonic_ms() + wait_ms
    is_for_all = request.topic_partitions is None
    named: list[tuple[str, Iterable[int]]]
    if request.topic_partitions is None:
        named = [(topic.name, range(len(topic.partitions))) for topic in node.topics]
    else:
        named = [(one.topic, one.partitions) for one in request.topic_partitions]
    eligible = node.layouts.eligible_nodes().difference(node.cluster.down_nodes())
    results: Results = {}
    transfers: dict[Partition, int] = {}
    for name, indexes in named:
        if is_for_all and not call.visibility.topic(name):
            yield _PARTITION_COST_US
            continue
        of_topic = results.setdefault(name, {})
        yield 5
        for index in indexes:
            yield _PARTITION_COST_US
            try:
                partition = node.topics.partition(node.topics.get(name), index)
                outcome = _choose_leader(node, partition, kind, eligible)
            except KafkaError as refused:
                of_topic[index] = refused.with_traceback(None)
                continue
            if outcome is not None:
                transfers[partition] = outcome
                of_topic[index] = None
            elif not is_for_all:
                of_topic[index] = _NOT_NEEDED
    yield from _transfer(node, transfers, deadline_ms)
    for partition, target in transfers.items():
        problem = f"broker {target} has not become the leader yet"
        results[partition.topic][partition.index] = KafkaError(ErrorCode.request_timed_out, problem)
        yield 5
    call.answer(
        error_code=ErrorCode.none if kind in (PREFERRED, UNCLEAN) else ErrorCode.invalid_request,
        replica_election_results=(_topic_result(name, found) for name, found in results.items()),
    )


def _choose_leader(
    node: Controller, partition: Partition, kind: int, eligible: Collection[int]
) -> int | None:
    """Return the node that should take over, or None if no election is needed. Raises KafkaError if none can."""
    current = node.cluster.leadership(partition)
    has_leader = current.leader != NO_NODE and current.leader not in node.cluster.down_nodes()
    if kind == UNCLEAN:
        if has_leader:
            return None
        raise KafkaError(
            ErrorCode.eligible_leaders_not_available,
            "an election needs a majority of the replicas; if they are lost, see `sealog cluster recover-unsafe`",
        )
    if kind != PREFERRED:
        raise KafkaError(ErrorCode.invalid_request, f"unknown election type {kind}")
    if not has_leader:
        raise KafkaError(ErrorCode.preferred_leader_not_available, "no majority of the replicas has a leader")
    preferred = current.replicas[0]
    if current.leader == preferred:
        return None
    if preferred not in eligible or preferred not in current.in_sync:
        raise KafkaError(
            ErrorCode.preferred_leader_not_available, f"broker {preferred} is down, draining or out of sync"
        )
    return preferred


def _transfer(node: Controller, transfers: dict[Partition, int], deadline_ms: float) -> Steps[None]:
    """Request the transfers until the deadline, and remove those that have happened from `transfers`."""
    while True:
        requested = 0
        asked: set[int] = set()
        for partition, target in list(transfers.items()):
            if node.cluster.leadership(partition).leader == target:
                del transfers[partition]
            elif requested < MAX_TRANSFERRING:
                group = node.cluster.group_of(partition)
                if group is not None and group not in asked:
                    asked.add(group)
                    node.placement.transfer_leadership(group, target)
                requested += 1
            yield _PARTITION_COST_US
        if not transfers or node.scheduler.monotonic_ms() >= deadline_ms:
            return
        yield next_change(node.scheduler, node.cluster, deadline_ms)


def _topic_result(name: str, errors: dict[int, KafkaError | None]) -> Any:
    partitions = ({"partition_id": index, **error_fields(error)} for index, error in errors.items())
    return {"topic": name, "partition_result": partitions}
