"""SealogInspect: this node's health, its coordinator's transactions, and the outcomes in a partition that it leads."""

from __future__ import annotations

from itertools import islice

from msgspec.structs import replace

from broker.api.admin.hidden_names import shown_status, shown_transactions
from broker.api.context import NodeContext
from broker.api.data.acknowledged_writes import catch_up_on_transactions
from broker.api.data.remote_search import search_remote_log
from broker.api.share.status import describe_queues
from broker.api.waits import result_of
from broker.health.probe import nodes_on_listener
from broker.net.call import Call, Steps, stepwise
from wire.admin import inspection
from wire.errors import ErrorCode, KafkaError

MAX_ABORTED_RANGES = 10_000


@stepwise
def handle(node: NodeContext, call: Call, request: inspection.Request) -> Steps[None]:
    response: inspection.Response | KafkaError
    match request:
        case inspection.DescribeNode():
            yield from result_of(node.monitor.check().add_done_callback)
            status = shown_status(node.monitor.describe_node(), call.visibility, node)
            nodes = nodes_on_listener(status.nodes, node.cluster, call.caller.listener)
            response = inspection.Response(node=replace(status, nodes=nodes))
        case inspection.DescribeTransactions() if (
            node.shards.manager.is_loading or not node.shards.manager.all_have_leaders
        ):
            response = KafkaError(
                ErrorCode.coordinator_load_in_progress,
                "a coordinator shard has no leader or is loading, so the list would be incomplete",
            )
        case inspection.DescribeTransactions():
            found = node.monitor.describe_transactions(request, call.visibility.transactional_id)
            response = inspection.Response(transactions=shown_transactions(found, call.visibility))
        case inspection.DescribeQueues():
            response = yield from describe_queues(node, call, request.name)
        case inspection.DescribePartition():
            yield from catch_up_on_transactions(node.topics.get(request.topic), [request.partition])
            try:
                response = inspection.Response(partition=(yield from _describe_partition(node, request)))
            except KafkaError as error:
                response = error.with_traceback(None)
    call.answer_private(response)


def _describe_partition(
    node: NodeContext, request: inspection.DescribePartition
) -> Steps[inspection.PartitionState]:
    partition = node.topics.partition(node.topics.get(request.topic), request.partition)
    if not node.cluster.leads(partition) or not node.cluster.has_committed_in_term(partition):
        raise KafkaError(ErrorCode.not_leader_or_follower)
    transactions = partition.transactions
    aborted = (
        transactions.aborted_within(request.start, request.end - 1) if request.start < request.end else []
    )
    state = inspection.PartitionState(
        log_start_offset=partition.earliest_offset,
        last_stable_offset=partition.last_stable_offset,
        high_watermark=partition.high_watermark,
        undecided=tuple(
            inspection.Undecided(
                producer_id=producer_id, producer_epoch=epoch, sequence=sequence, first_offset=first
            )
            for (producer_id, epoch, sequence), first in transactions.open_transactions()
        ),
        aborted=(),
    )
    start, end = max(request.start, partition.earliest_offset), min(request.end, partition.log_start_offset)
    if start < end:
        aborted += yield from search_remote_log(
            node.tiering.reads,
            partition,
            lambda log: list(
                islice(log.aborted_within(request.partition, start, end), MAX_ABORTED_RANGES + 1)
            ),
        )
    if len(aborted) > MAX_ABORTED_RANGES:
        raise KafkaError(
            ErrorCode.invalid_request,
            f"more than {MAX_ABORTED_RANGES} transactions aborted there; ask for fewer offsets",
        )
    return replace(state, aborted=tuple(aborted))
