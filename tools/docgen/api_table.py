"""Generates the table in docs/reference/compatibility.md, "APIs", from the APIs that the broker serves."""

from __future__ import annotations

from wire.apis import APIS

NOTES = {
    "Produce": "Message format 2 only, one batch per partition and request. Versions 0-2 are advertised but rejected.",
    "Fetch": "With fetch sessions (KIP-227), each of which belongs to the principal that created it.",
    "ListOffsets": "Earliest, latest, by timestamp, the largest timestamp, and the offsets of tiered storage.",
    "JoinGroup": "The classic protocol, with static membership and cooperative rebalancing.",
    "DescribeGroups": "Classic groups only.",
    "ListGroups": "Each node lists the groups that it coordinates. Filters by state and type are supported.",
    "CreateTopics": "Accepts an explicit replica assignment.",
    "DeleteRecords": "Responds when the new log start is durable. Disk space is freed with the segment.",
    "OffsetForLeaderEpoch": "A leader epoch is a Raft term.",
    "AddPartitionsToTxn": "Transactions v1.",
    "EndTxn": "Version 5 is transactions v2 (KIP-890).",
    "WriteTxnMarkers": "Abort only. Aborts the producer's whole transaction and writes no marker.",
    "TxnOffsetCommit": "Version 5 needs no AddOffsetsToTxn.",
    "DescribeConfigs": "Topics, brokers and [consumer groups](#group-settings), with synonyms.",
    "AlterConfigs": "Topics, brokers and consumer groups.",
    "DescribeLogDirs": "One directory per node, with replica sizes and free space.",
    "CreatePartitions": "New partitions get new ranges.",
    "ElectLeaders": "The partitions of a range move together. Unclean elections always fail.",
    "IncrementalAlterConfigs": "Topics, brokers and consumer groups.",
    "AlterPartitionReassignments": "[Splits ranges](../operations/cluster.md#reassigning-partitions) where needed.",
    "ListPartitionReassignments": "A cancelled reassignment is listed until it has been undone.",
    "DescribeQuorum": "The metadata Raft group. Endpoints are the brokers' client addresses.",
    "ListConfigResources": "Topics, brokers, and the consumer groups that have settings.",
    "OffsetDelete": "Only for topics that no member subscribes to.",
    "DescribeCluster": "A single broker is its own controller.",
    "DescribeProducers": "The coordinator epoch is -1, because there are no markers.",
    "DescribeTransactions": "The partitions never include `__consumer_offsets`.",
    "ListTransactions": "The duration filter matches only running transactions.",
    "ConsumerGroupHeartbeat": "KIP-848. Version 1 adds topic patterns.",
    "ConsumerGroupDescribe": "KIP-848 groups only.",
    "ShareFetch": "See [Queues](../guides/queues.md#differences-from-kafka).",
    "DescribeTopicPartitions": "At most 2,000 partitions per response.",
    "SaslHandshake": "After version 0, the SASL messages follow without a Kafka header.",
    "AlterClientQuotas": "Byte rates and request percentage, for users and client ids.",
    "SealogLayout": "sealog only: describe, split, merge and seal [ranges](../concepts/ranges-and-segments.md).",
    "SealogInspect": "sealog only: a node's health and transactions, for the [console](../operations/console.md).",
    "SealogBackup": "sealog only: [backups and restores](../operations/backup.md).",
    "SealogSnapshot": "sealog only: [snapshots](../concepts/snapshots.md) of whole transactions across topics.",
    "SealogTenants": "sealog only: what [tenants](../operations/tenants.md) hold, and their eviction.",
    "SealogCluster": "sealog only: add, drain and remove the nodes of a [cluster](../operations/cluster.md).",
    "SealogMultiProducer": "sealog only: [multi-producer transactions](../design.md#multi-producer-transactions).",
}


def api_table() -> str:
    """Return a Markdown table with one row per API."""
    lines = ["| Key | API | Versions | Notes |", "|---|---|---|---|"]
    for api in APIS.values():
        first, last = api.min_served, api.max_version
        versions = f"{first}-{last}" if first < last else str(first)
        lines.append(f"| {api.key} | {api.name} | {versions} | {NOTES.get(api.name, '')} |")
    return "\n".join(lines)
