"""The list of all messages between nodes."""

from __future__ import annotations

from typing import Final

from broker.peers import backups, links, membership, queues, ranges, shards, snapshots, transactions, transfer
from raftish.net.envelope import MessageCodec

CODEC: Final = MessageCodec(
    [
        links.LinkReport,
        links.Routed,
        links.StreamedBeats,
        membership.NodeHeartbeat,
        membership.NodeStopping,
        membership.BootstrapState,
        membership.JoinIntent,
        membership.JoinOffer,
        membership.PeerAddresses,
        membership.NodeRemoved,
        membership.KnownRecoveries,
        membership.CommitIndexRequest,
        ranges.AllLeaders,
        ranges.LeaderChanges,
        ranges.TransferLeadership,
        ranges.ReplicaDropped,
        ranges.AdvanceLogStarts,
        ranges.CheckManifestRequest,
        ranges.CommitManifest,
        ranges.LoadReport,
        ranges.ResendLoads,
        ranges.SealRequest,
        ranges.RecordEpochsRequest,
        shards.ProducerIdsRequest,
        shards.SinkOffsetsRequest,
        transfer.ListSegmentsRequest,
        transfer.SegmentChunkRequest,
        transfer.MetadataSnapshotWanted,
        transfer.ReplicaStatesRequest,
        transactions.TransactionMessages,
        transactions.AbortRequest,
        snapshots.WatchRequest,
        snapshots.PauseRequest,
        snapshots.CaptureRequest,
        snapshots.ResumeRequest,
        snapshots.RangeEndsRequest,
        snapshots.ShardStateRequest,
        snapshots.Unwatch,
        backups.CopyRangeRequest,
        backups.FillRangeRequest,
        backups.RestoreShardRequest,
        queues.AcquireRequest,
        queues.AcknowledgeRequest,
        queues.ReleaseRequest,
        queues.RecordsAvailable,
        queues.LogSpansRequest,
        queues.CopyRecordsRequest,
        queues.WriteDeadLettersRequest,
        queues.CreateDeadLetterTopicRequest,
    ]
)
