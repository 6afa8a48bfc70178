"""Leader hints (KIP-951): an error names the current leader and its endpoint, which saves a Metadata request."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from broker.metadata.cluster_view import NO_NODE, on_listener
from broker.replicas.view import RangesView
from txn.participant.partition import Partition
from wire.codec.fetch_codec import FetchPartitionResult
from wire.codec.produce_codec import ProducePartitionResult
from wire.errors import ErrorCode
from wire.packing import NodeEndpoint

OF_PRODUCE = frozenset({ErrorCode.not_leader_or_follower})
OF_FETCH = frozenset({ErrorCode.not_leader_or_follower, ErrorCode.fenced_leader_epoch})
"""The errors that come with a hint, as in Kafka."""


Hinted = ProducePartitionResult | FetchPartitionResult


def name_leader(
    view: RangesView, partition: Partition | None, result: Hinted, *, even_self: bool = False
) -> None:
    """Put the current leader and its epoch into the result, if one is known.

    Args:
        view: This node's view of the cluster.
        partition: The partition that the result is for.
        result: The result to complete.
        even_self: Also name this node. That helps a client whose epoch is stale, but after NOT_LEADER_OR_FOLLOWER it
            would make the client retry here without a backoff.
    """
    known = view.leadership(partition)
    if known.leader != NO_NODE and (even_self or known.leader != view.node_id):
        result.leader_id, result.leader_epoch = known.leader, known.epoch


def endpoints(view: RangesView, listener: str, results: Iterable[Hinted]) -> Sequence[NodeEndpoint]:
    """Return the endpoint of each leader that the results name, sorted by node id."""
    named = {result.leader_id for result in results}
    known = sorted(on_listener(view.brokers(), listener), key=lambda broker: broker.id)
    return [NodeEndpoint(one.id, one.host, one.port, one.rack) for one in known if one.id in named]
