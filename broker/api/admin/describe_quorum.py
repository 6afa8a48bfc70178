"""DescribeQuorum (key 55; KIP-595, KIP-836): the state of the metadata Raft group, under Kafka's name for its log.

Offsets are indexes of the metadata log, and learners are listed as observers. A single broker is a quorum of one.
"""

from __future__ import annotations

from typing import Any, Final

from broker.controller.controller import Controller
from broker.metadata.cluster_view import QuorumMember, on_listener
from broker.net.call import Call
from wire.errors import ErrorCode
from wire.request_types import DescribeQuorumRequest

METADATA_TOPIC: Final = "__cluster_metadata"


def handle(node: Controller, call: Call, request: DescribeQuorumRequest) -> None:
    """As in Kafka, a request must name partition 0 of `METADATA_TOPIC` and nothing else."""
    topics = request.topics
    named = topics[0].partitions if len(topics) == 1 and topics[0].topic_name == METADATA_TOPIC else ()
    if len(named) != 1 or named[0].partition_index != 0:
        _refuse(call, request)
        return
    quorum = node.cluster.quorum()
    partition = {
        "partition_index": 0,
        "error_code": ErrorCode.none,
        "error_message": None,
        "leader_id": node.cluster.node_id,
        "leader_epoch": quorum.term,
        "high_watermark": quorum.commit_index,
        "current_voters": [_replica(one) for one in quorum.members if one.is_voter],
        "observers": [_replica(one) for one in quorum.members if not one.is_voter],
    }
    listener = call.caller.listener
    nodes = [
        # Kafka's admin client accepts only upper-case listener names.
        {"node_id": one.id, "listeners": [{"name": listener.upper(), "host": one.host, "port": one.port}]}
        for one in on_listener(node.cluster.brokers(), listener)
    ]
    call.answer(
        error_code=ErrorCode.none,
        error_message=None,
        topics=[{"topic_name": METADATA_TOPIC, "partitions": [partition]}],
        nodes=nodes,
    )


def _replica(member: QuorumMember) -> Any:
    return {
        "replica_id": member.node_id,
        "replica_directory_id": None,
        "log_end_offset": member.last_index,
        "last_fetch_timestamp": member.last_contact_ms,
        "last_caught_up_timestamp": member.caught_up_ms,
    }


def _refuse(call: Call, request: DescribeQuorumRequest) -> None:
    def unknown(index: int) -> Any:
        code = ErrorCode.unknown_topic_or_partition
        return {"partition_index": index, "error_code": code, "error_message": None}

    def topic(one: Any) -> Any:
        partitions = (unknown(partition.partition_index) for partition in one.partitions)
        return {"topic_name": one.topic_name, "partitions": partitions}

    call.answer(error_code=ErrorCode.none, error_message=None, topics=(topic(one) for one in request.topics))
