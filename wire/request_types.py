"""Static types of the requests that `wire.codec.decode_request` returns. Generated; do not edit.

Run `python -m tools.generate_request_types` after a change to `wire.apis.APIS`.

kio has one class per message version. Each class here has the fields of all served versions, so that one handler can
serve them all, and is never instantiated. A comment marks a field that some versions lack: check
`call.version` before you read it.
"""

from __future__ import annotations

from datetime import timedelta
from uuid import UUID


class ProduceRequest:
    transactional_id: str | None
    acks: int
    timeout: timedelta
    topic_data: tuple[ProduceTopicProduceData, ...]


class ProduceTopicProduceData:
    name: str  # v3 to v12
    partition_data: tuple[ProducePartitionProduceData, ...]
    topic_id: UUID | None  # v13 to v13


class ProducePartitionProduceData:
    index: int
    records: bytes | None


class FetchRequest:
    replica_id: int  # v4 to v14
    max_wait: timedelta
    min_bytes: int
    max_bytes: int
    isolation_level: int
    topics: tuple[FetchTopic, ...]
    session_id: int  # v7 to v18
    session_epoch: int  # v7 to v18
    forgotten_topics_data: tuple[FetchForgottenTopic, ...]  # v7 to v18
    rack_id: str  # v11 to v18
    cluster_id: str | None  # v12 to v18
    replica_state: FetchReplicaState  # v15 to v18


class FetchTopic:
    topic: str  # v4 to v12
    partitions: tuple[FetchPartition, ...]
    topic_id: UUID | None  # v13 to v18


class FetchPartition:
    partition: int
    fetch_offset: int
    partition_max_bytes: int
    log_start_offset: int  # v5 to v18
    current_leader_epoch: int  # v9 to v18
    last_fetched_epoch: int  # v12 to v18
    replica_directory_id: UUID | None  # v17 to v18
    high_watermark: int  # v18 to v18


class FetchForgottenTopic:
    topic: str  # v7 to v12
    partitions: tuple[int, ...]
    topic_id: UUID | None  # v13 to v18


class FetchReplicaState:
    replica_id: int
    replica_epoch: int


class ListOffsetsRequest:
    replica_id: int
    topics: tuple[ListOffsetsTopic, ...]
    isolation_level: int  # v2 to v11
    timeout: timedelta  # v10 to v11


class ListOffsetsTopic:
    name: str
    partitions: tuple[ListOffsetsPartition, ...]


class ListOffsetsPartition:
    partition_index: int
    timestamp: int
    current_leader_epoch: int  # v4 to v11


class MetadataRequest:
    topics: tuple[MetadataRequestTopic, ...] | None
    allow_auto_topic_creation: bool  # v4 to v13
    include_cluster_authorized_operations: bool  # v8 to v10
    include_topic_authorized_operations: bool  # v8 to v13


class MetadataRequestTopic:
    name: str | None
    topic_id: UUID | None  # v10 to v13


class OffsetCommitRequest:
    group_id: str
    generation_id_or_member_epoch: int
    member_id: str
    retention_time: timedelta  # v2 to v4
    topics: tuple[OffsetCommitRequestTopic, ...]
    group_instance_id: str | None  # v7 to v10


class OffsetCommitRequestTopic:
    name: str  # v2 to v9
    partitions: tuple[OffsetCommitRequestPartition, ...]
    topic_id: UUID | None  # v10 to v10


class OffsetCommitRequestPartition:
    partition_index: int
    committed_offset: int
    committed_metadata: str | None
    committed_leader_epoch: int  # v6 to v10


class OffsetFetchRequest:
    group_id: str  # v1 to v7
    topics: tuple[OffsetFetchRequestTopic, ...] | None  # v1 to v7
    require_stable: bool  # v7 to v10
    groups: tuple[OffsetFetchRequestGroup, ...]  # v8 to v10


class OffsetFetchRequestTopic:
    name: str
    partition_indexes: tuple[int, ...]


class OffsetFetchRequestGroup:
    group_id: str
    topics: tuple[OffsetFetchRequestTopics, ...] | None
    member_id: str | None  # v9 to v10
    member_epoch: int  # v9 to v10


class OffsetFetchRequestTopics:
    name: str  # v8 to v9
    partition_indexes: tuple[int, ...]
    topic_id: UUID | None  # v10 to v10


class FindCoordinatorRequest:
    key: str  # v0 to v3
    key_type: int  # v1 to v6
    coordinator_keys: tuple[str, ...]  # v4 to v6


class JoinGroupRequest:
    group_id: str
    session_timeout: timedelta
    member_id: str
    protocol_type: str
    protocols: tuple[JoinGroupRequestProtocol, ...]
    rebalance_timeout: timedelta  # v1 to v9
    group_instance_id: str | None  # v5 to v9
    reason: str | None  # v8 to v9


class JoinGroupRequestProtocol:
    name: str
    metadata: bytes


class HeartbeatRequest:
    group_id: str
    generation_id: int
    member_id: str
    group_instance_id: str | None  # v3 to v4


class LeaveGroupRequest:
    group_id: str
    member_id: str  # v0 to v2
    members: tuple[LeaveGroupMemberIdentity, ...]  # v3 to v5


class LeaveGroupMemberIdentity:
    member_id: str
    group_instance_id: str | None
    reason: str | None  # v5 to v5


class SyncGroupRequest:
    group_id: str
    generation_id: int
    member_id: str
    assignments: tuple[SyncGroupRequestAssignment, ...]
    group_instance_id: str | None  # v3 to v5
    protocol_type: str | None  # v5 to v5
    protocol_name: str | None  # v5 to v5


class SyncGroupRequestAssignment:
    member_id: str
    assignment: bytes


class DescribeGroupsRequest:
    groups: tuple[str, ...]
    include_authorized_operations: bool  # v3 to v6


class ListGroupsRequest:
    states_filter: tuple[str, ...]
    types_filter: tuple[str, ...]  # v5 to v5


class SaslHandshakeRequest:
    mechanism: str


class ApiVersionsRequest:
    client_software_name: str
    client_software_version: str


class CreateTopicsRequest:
    topics: tuple[CreateTopicsCreatableTopic, ...]
    timeout: timedelta
    validate_only: bool


class CreateTopicsCreatableTopic:
    name: str
    num_partitions: int
    replication_factor: int
    assignments: tuple[CreateTopicsCreatableReplicaAssignment, ...]
    configs: tuple[CreateTopicsCreatableTopicConfig, ...]


class CreateTopicsCreatableReplicaAssignment:
    partition_index: int
    broker_ids: tuple[int, ...]


class CreateTopicsCreatableTopicConfig:
    name: str
    value: str | None


class DeleteTopicsRequest:
    topic_names: tuple[str, ...]  # v1 to v5
    timeout: timedelta
    topics: tuple[DeleteTopicsDeleteTopicState, ...]  # v6 to v6


class DeleteTopicsDeleteTopicState:
    name: str | None
    topic_id: UUID | None


class DeleteRecordsRequest:
    topics: tuple[DeleteRecordsTopic, ...]
    timeout: timedelta


class DeleteRecordsTopic:
    name: str
    partitions: tuple[DeleteRecordsPartition, ...]


class DeleteRecordsPartition:
    partition_index: int
    offset: int


class InitProducerIdRequest:
    transactional_id: str | None
    transaction_timeout: timedelta
    producer_id: int  # v3 to v6
    producer_epoch: int  # v3 to v6
    enable2_pc: bool  # v6 to v6
    keep_prepared_txn: bool  # v6 to v6


class OffsetForLeaderEpochRequest:
    topics: tuple[OffsetForLeaderEpochOffsetForLeaderTopic, ...]
    replica_id: int  # v3 to v4


class OffsetForLeaderEpochOffsetForLeaderTopic:
    topic: str
    partitions: tuple[OffsetForLeaderEpochOffsetForLeaderPartition, ...]


class OffsetForLeaderEpochOffsetForLeaderPartition:
    partition: int
    current_leader_epoch: int
    leader_epoch: int


class AddPartitionsToTxnRequest:
    v3_and_below_transactional_id: str  # v0 to v3
    v3_and_below_producer_id: int  # v0 to v3
    v3_and_below_producer_epoch: int  # v0 to v3
    v3_and_below_topics: tuple[AddPartitionsToTxnTopic, ...]  # v0 to v3
    transactions: tuple[AddPartitionsToTxnTransaction, ...]  # v4 to v5


class AddPartitionsToTxnTopic:
    name: str
    partitions: tuple[int, ...]


class AddPartitionsToTxnTransaction:
    transactional_id: str
    producer_id: int
    producer_epoch: int
    verify_only: bool
    topics: tuple[AddPartitionsToTxnTopic, ...]


class AddOffsetsToTxnRequest:
    transactional_id: str
    producer_id: int
    producer_epoch: int
    group_id: str


class EndTxnRequest:
    transactional_id: str
    producer_id: int
    producer_epoch: int
    committed: bool


class WriteTxnMarkersRequest:
    markers: tuple[WriteTxnMarkersWritableTxnMarker, ...]


class WriteTxnMarkersWritableTxnMarker:
    producer_id: int
    producer_epoch: int
    transaction_result: bool
    topics: tuple[WriteTxnMarkersWritableTxnMarkerTopic, ...]
    coordinator_epoch: int
    transaction_version: int  # v2 to v2


class WriteTxnMarkersWritableTxnMarkerTopic:
    name: str
    partition_indexes: tuple[int, ...]


class TxnOffsetCommitRequest:
    transactional_id: str
    group_id: str
    producer_id: int
    producer_epoch: int
    topics: tuple[TxnOffsetCommitRequestTopic, ...]
    generation_id: int  # v3 to v5
    member_id: str  # v3 to v5
    group_instance_id: str | None  # v3 to v5


class TxnOffsetCommitRequestTopic:
    name: str
    partitions: tuple[TxnOffsetCommitRequestPartition, ...]


class TxnOffsetCommitRequestPartition:
    partition_index: int
    committed_offset: int
    committed_metadata: str | None
    committed_leader_epoch: int  # v2 to v5


class DescribeAclsRequest:
    resource_type_filter: int
    resource_name_filter: str | None
    pattern_type_filter: int
    principal_filter: str | None
    host_filter: str | None
    operation: int
    permission_type: int


class CreateAclsRequest:
    creations: tuple[CreateAclsAclCreation, ...]


class CreateAclsAclCreation:
    resource_type: int
    resource_name: str
    resource_pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int


class DeleteAclsRequest:
    filters: tuple[DeleteAclsFilter, ...]


class DeleteAclsFilter:
    resource_type_filter: int
    resource_name_filter: str | None
    pattern_type_filter: int
    principal_filter: str | None
    host_filter: str | None
    operation: int
    permission_type: int


class DescribeConfigsRequest:
    resources: tuple[DescribeConfigsResource, ...]
    include_synonyms: bool
    include_documentation: bool  # v3 to v4


class DescribeConfigsResource:
    resource_type: int
    resource_name: str
    configuration_keys: tuple[str, ...] | None


class AlterConfigsRequest:
    resources: tuple[AlterConfigsResource, ...]
    validate_only: bool


class AlterConfigsResource:
    resource_type: int
    resource_name: str
    configs: tuple[AlterConfigsAlterableConfig, ...]


class AlterConfigsAlterableConfig:
    name: str
    value: str | None


class DescribeLogDirsRequest:
    topics: tuple[DescribeLogDirsDescribableLogDirTopic, ...] | None


class DescribeLogDirsDescribableLogDirTopic:
    topic: str
    partitions: tuple[int, ...]


class SaslAuthenticateRequest:
    auth_bytes: bytes


class CreatePartitionsRequest:
    topics: tuple[CreatePartitionsTopic, ...]
    timeout: timedelta
    validate_only: bool


class CreatePartitionsTopic:
    name: str
    count: int
    assignments: tuple[CreatePartitionsAssignment, ...] | None


class CreatePartitionsAssignment:
    broker_ids: tuple[int, ...]


class DeleteGroupsRequest:
    groups_names: tuple[str, ...]


class ElectLeadersRequest:
    topic_partitions: tuple[ElectLeadersTopicPartitions, ...] | None
    timeout: timedelta
    election_type: int  # v1 to v2


class ElectLeadersTopicPartitions:
    topic: str
    partitions: tuple[int, ...]


class IncrementalAlterConfigsRequest:
    resources: tuple[IncrementalAlterConfigsAlterConfigsResource, ...]
    validate_only: bool


class IncrementalAlterConfigsAlterConfigsResource:
    resource_type: int
    resource_name: str
    configs: tuple[IncrementalAlterConfigsAlterableConfig, ...]


class IncrementalAlterConfigsAlterableConfig:
    name: str
    config_operation: int
    value: str | None


class AlterPartitionReassignmentsRequest:
    timeout: timedelta
    topics: tuple[AlterPartitionReassignmentsReassignableTopic, ...]
    allow_replication_factor_change: bool  # v1 to v1


class AlterPartitionReassignmentsReassignableTopic:
    name: str
    partitions: tuple[AlterPartitionReassignmentsReassignablePartition, ...]


class AlterPartitionReassignmentsReassignablePartition:
    partition_index: int
    replicas: tuple[int, ...] | None


class ListPartitionReassignmentsRequest:
    timeout: timedelta
    topics: tuple[ListPartitionReassignmentsTopics, ...] | None


class ListPartitionReassignmentsTopics:
    name: str
    partition_indexes: tuple[int, ...]


class OffsetDeleteRequest:
    group_id: str
    topics: tuple[OffsetDeleteRequestTopic, ...]


class OffsetDeleteRequestTopic:
    name: str
    partitions: tuple[OffsetDeleteRequestPartition, ...]


class OffsetDeleteRequestPartition:
    partition_index: int


class DescribeClientQuotasRequest:
    components: tuple[DescribeClientQuotasComponentData, ...]
    strict: bool


class DescribeClientQuotasComponentData:
    entity_type: str
    match_type: int
    match: str | None


class AlterClientQuotasRequest:
    entries: tuple[AlterClientQuotasEntryData, ...]
    validate_only: bool


class AlterClientQuotasEntryData:
    entity: tuple[AlterClientQuotasEntityData, ...]
    ops: tuple[AlterClientQuotasOpData, ...]


class AlterClientQuotasEntityData:
    entity_type: str
    entity_name: str | None


class AlterClientQuotasOpData:
    key: str
    value: float
    remove: bool


class DescribeUserScramCredentialsRequest:
    users: tuple[DescribeUserScramCredentialsUserName, ...] | None


class DescribeUserScramCredentialsUserName:
    name: str


class AlterUserScramCredentialsRequest:
    deletions: tuple[AlterUserScramCredentialsScramCredentialDeletion, ...]
    upsertions: tuple[AlterUserScramCredentialsScramCredentialUpsertion, ...]


class AlterUserScramCredentialsScramCredentialDeletion:
    name: str
    mechanism: int


class AlterUserScramCredentialsScramCredentialUpsertion:
    name: str
    mechanism: int
    iterations: int
    salt: bytes
    salted_password: bytes


class DescribeQuorumRequest:
    topics: tuple[DescribeQuorumTopicData, ...]


class DescribeQuorumTopicData:
    topic_name: str
    partitions: tuple[DescribeQuorumPartitionData, ...]


class DescribeQuorumPartitionData:
    partition_index: int


class DescribeClusterRequest:
    include_cluster_authorized_operations: bool
    endpoint_type: int  # v1 to v2
    include_fenced_brokers: bool  # v2 to v2


class DescribeProducersRequest:
    topics: tuple[DescribeProducersTopicRequest, ...]


class DescribeProducersTopicRequest:
    name: str
    partition_indexes: tuple[int, ...]


class DescribeTransactionsRequest:
    transactional_ids: tuple[str, ...]


class ListTransactionsRequest:
    state_filters: tuple[str, ...]
    producer_id_filters: tuple[int, ...]
    duration_filter: int  # v1 to v2
    transactional_id_pattern: str | None  # v2 to v2


class ConsumerGroupHeartbeatRequest:
    group_id: str
    member_id: str
    member_epoch: int
    instance_id: str | None
    rack_id: str | None
    rebalance_timeout: timedelta
    subscribed_topic_names: tuple[str, ...] | None
    server_assignor: str | None
    topic_partitions: tuple[ConsumerGroupHeartbeatTopicPartitions, ...] | None
    subscribed_topic_regex: str | None  # v1 to v1


class ConsumerGroupHeartbeatTopicPartitions:
    topic_id: UUID | None
    partitions: tuple[int, ...]


class ConsumerGroupDescribeRequest:
    group_ids: tuple[str, ...]
    include_authorized_operations: bool


class ListConfigResourcesRequest:
    resource_types: tuple[int, ...]


class DescribeTopicPartitionsRequest:
    topics: tuple[DescribeTopicPartitionsTopicRequest, ...]
    response_partition_limit: int
    cursor: DescribeTopicPartitionsCursor | None


class DescribeTopicPartitionsTopicRequest:
    name: str


class DescribeTopicPartitionsCursor:
    topic_name: str
    partition_index: int


class ShareGroupHeartbeatRequest:
    group_id: str
    member_id: str
    member_epoch: int
    rack_id: str | None
    subscribed_topic_names: tuple[str, ...] | None


class ShareGroupDescribeRequest:
    group_ids: tuple[str, ...]
    include_authorized_operations: bool


class ShareFetchRequest:
    group_id: str | None
    member_id: str | None
    share_session_epoch: int
    max_wait: timedelta
    min_bytes: int
    max_bytes: int
    max_records: int
    batch_size: int
    topics: tuple[ShareFetchFetchTopic, ...]
    forgotten_topics_data: tuple[ShareFetchForgottenTopic, ...]
    share_acquire_mode: int  # v2 to v2
    is_renew_ack: bool  # v2 to v2


class ShareFetchFetchTopic:
    topic_id: UUID | None
    partitions: tuple[ShareFetchFetchPartition, ...]


class ShareFetchFetchPartition:
    partition_index: int
    acknowledgement_batches: tuple[ShareFetchAcknowledgementBatch, ...]


class ShareFetchAcknowledgementBatch:
    first_offset: int
    last_offset: int
    acknowledge_types: tuple[int, ...]


class ShareFetchForgottenTopic:
    topic_id: UUID | None
    partitions: tuple[int, ...]


class ShareAcknowledgeRequest:
    group_id: str | None
    member_id: str | None
    share_session_epoch: int
    topics: tuple[ShareAcknowledgeAcknowledgeTopic, ...]
    is_renew_ack: bool  # v2 to v2


class ShareAcknowledgeAcknowledgeTopic:
    topic_id: UUID | None
    partitions: tuple[ShareAcknowledgeAcknowledgePartition, ...]


class ShareAcknowledgeAcknowledgePartition:
    partition_index: int
    acknowledgement_batches: tuple[ShareAcknowledgeAcknowledgementBatch, ...]


class ShareAcknowledgeAcknowledgementBatch:
    first_offset: int
    last_offset: int
    acknowledge_types: tuple[int, ...]


class DescribeShareGroupOffsetsRequest:
    groups: tuple[DescribeShareGroupOffsetsRequestGroup, ...]


class DescribeShareGroupOffsetsRequestGroup:
    group_id: str
    topics: tuple[DescribeShareGroupOffsetsRequestTopic, ...] | None


class DescribeShareGroupOffsetsRequestTopic:
    topic_name: str
    partitions: tuple[int, ...]


class AlterShareGroupOffsetsRequest:
    group_id: str
    topics: tuple[AlterShareGroupOffsetsRequestTopic, ...]


class AlterShareGroupOffsetsRequestTopic:
    topic_name: str
    partitions: tuple[AlterShareGroupOffsetsRequestPartition, ...]


class AlterShareGroupOffsetsRequestPartition:
    partition_index: int
    start_offset: int


class DeleteShareGroupOffsetsRequest:
    group_id: str
    topics: tuple[DeleteShareGroupOffsetsRequestTopic, ...]


class DeleteShareGroupOffsetsRequestTopic:
    topic_name: str
