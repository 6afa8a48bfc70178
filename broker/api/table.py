"""The API table: each API's handler, the permissions that it requires, and on which node it runs.

The permissions follow Apache Kafka 4.4, error code by error code. `wire.apis` has the versions, which clients share.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from operator import attrgetter
from typing import Final, NamedTuple

from broker.api import api_versions
from broker.api.admin import (
    backup,
    cluster,
    create_partitions,
    create_topics,
    delete_topics,
    describe_cluster,
    describe_log_dirs,
    describe_quorum,
    describe_topic_partitions,
    elect_leaders,
    inspection,
    layout,
    reassignments,
    snapshot,
)
from broker.api.admin.configs import (
    alter_configs,
    describe_configs,
    incremental_alter_configs,
    list_config_resources,
)
from broker.api.data import delete_records, fetch, list_offsets, metadata, offset_for_leader_epoch, produce
from broker.api.groups import (
    consumer_group_describe,
    consumer_group_heartbeat,
    delete_groups,
    describe_groups,
    find_coordinator,
    heartbeat,
    join_group,
    leave_group,
    list_groups,
    offset_commit,
    offset_delete,
    offset_fetch,
    sync_group,
)
from broker.api.security import acls, credentials, quotas, sasl, tenants
from broker.api.shard_calls import ShardKey, refuse_with
from broker.api.share import membership as share_membership
from broker.api.share import offsets as share_offsets
from broker.api.share import records as share_records
from broker.api.transactions import (
    add_offsets_to_txn,
    add_partitions_to_txn,
    describe_producers,
    describe_transactions,
    end_txn,
    init_producer_id,
    list_transactions,
    multi_producer,
    txn_offset_commit,
    write_txn_markers,
)
from broker.net.gate import Handler
from broker.security import coordinator_checks, topic_checks
from broker.security.permissions import (
    ALTER,
    BACKUP_API,
    BY_EPOCH,
    BY_INDEX,
    CHECKED_BY_FETCH,
    CLUSTER_ACTION,
    CLUSTER_API,
    COMMITTED,
    DELETE,
    DESCRIBE,
    ELECT_LEADERS_API,
    GROUP,
    GROUPS,
    INSPECT_API,
    LAYOUT_API,
    MULTI_PRODUCER_API,
    PRODUCED,
    PUBLIC,
    QUOTA_ENTRIES,
    READ,
    SNAPSHOT_API,
    TENANTS_API,
    TOPIC,
    TRANSACTIONAL_ID,
    WRITE,
    Rule,
    audited,
    in_group,
    positional_results,
    refuse_credentials,
    refuse_reassignments,
    refuse_users,
    requires,
)
from broker.security.screening import (
    error,
    list_describable,
    named_items,
    need,
    need_on_cluster,
    need_on_each,
    topic_items,
    unless_on_cluster,
)
from wire.acls import Operation
from wire.apis import ApiKey


class RunsOn(Enum):
    """Where a request is handled, which decides the handler's context."""

    ANY_NODE = auto()
    """The node that receives it."""
    CONTROLLER = auto()
    """The metadata leader. Other nodes forward it."""


class Api(NamedTuple):
    """One row of the API table."""

    handler: Handler
    permissions: Rule
    """Checked before the handler runs, so the handler gets only the authorized part of a request."""
    runs_on: RunsOn | ShardKey = RunsOn.CONTROLLER
    """With a `ShardKey`, the handler's context is the coordinator shard that the key selects."""


GROUP_ID: Final = attrgetter("group_id")
OF_GROUP: Final = ShardKey(GROUP_ID, refuse_with())
OF_PRODUCER: Final = ShardKey(attrgetter("transactional_id"), refuse_with(producer_id=-1, producer_epoch=-1))

DESCRIBES_MEMBERS: Final = requires(
    need_on_each(DESCRIBE, GROUP, named_items("group_ids", "groups", "group_id")),
    coordinator_checks.assigned_topics,
    coordinator_checks.group_operations,
)

API_TABLE: Final[Mapping[int, Api]] = {
    ApiKey.PRODUCE: Api(
        produce.handle,
        requires(
            need(WRITE, TRANSACTIONAL_ID, "transactional_id", PRODUCED.refuse_all),
            need_on_each(WRITE, TOPIC, PRODUCED),
        ),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.FETCH: Api(fetch.handle, requires(CHECKED_BY_FETCH), runs_on=RunsOn.ANY_NODE),
    ApiKey.LIST_OFFSETS: Api(
        list_offsets.handle,
        requires(need_on_each(DESCRIBE, TOPIC, topic_items(BY_INDEX, BY_INDEX))),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.METADATA: Api(metadata.handle, requires(topic_checks.metadata)),
    ApiKey.OFFSET_COMMIT: Api(
        offset_commit.handle,
        requires(need(READ, GROUP, "group_id", COMMITTED.refuse_all), need_on_each(READ, TOPIC, COMMITTED)),
        runs_on=ShardKey(GROUP_ID, offset_commit.refuse_all),
    ),
    ApiKey.OFFSET_FETCH: Api(
        offset_fetch.handle, requires(coordinator_checks.offset_fetch), runs_on=RunsOn.ANY_NODE
    ),
    ApiKey.FIND_COORDINATOR: Api(
        find_coordinator.handle, requires(coordinator_checks.find_coordinator), runs_on=RunsOn.ANY_NODE
    ),
    ApiKey.JOIN_GROUP: Api(
        join_group.handle,
        requires(in_group(READ, protocol_name="")),
        runs_on=ShardKey(GROUP_ID, join_group.refuse),
    ),
    ApiKey.HEARTBEAT: Api(heartbeat.handle, requires(in_group(READ)), runs_on=OF_GROUP),
    ApiKey.LEAVE_GROUP: Api(leave_group.handle, requires(in_group(READ)), runs_on=OF_GROUP),
    ApiKey.SYNC_GROUP: Api(sync_group.handle, requires(in_group(READ)), runs_on=OF_GROUP),
    ApiKey.DESCRIBE_GROUPS: Api(
        describe_groups.handle,
        requires(need_on_each(DESCRIBE, GROUP, GROUPS), coordinator_checks.group_operations),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.LIST_GROUPS: Api(
        list_groups.handle,
        requires(unless_on_cluster(DESCRIBE, list_describable(GROUP))),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.SASL_HANDSHAKE: Api(sasl.handshake, PUBLIC, runs_on=RunsOn.ANY_NODE),
    ApiKey.API_VERSIONS: Api(api_versions.handle, PUBLIC),
    ApiKey.CREATE_TOPICS: Api(create_topics.handle, audited(topic_checks.create_topics)),
    ApiKey.DELETE_TOPICS: Api(delete_topics.handle, audited(topic_checks.delete_topics)),
    ApiKey.DELETE_RECORDS: Api(
        delete_records.handle,
        audited(need_on_each(DELETE, TOPIC, topic_items(BY_INDEX, BY_INDEX, low_watermark=-1))),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.INIT_PRODUCER_ID: Api(
        init_producer_id.handle, requires(coordinator_checks.init_producer_id), runs_on=OF_PRODUCER
    ),
    ApiKey.OFFSET_FOR_LEADER_EPOCH: Api(
        offset_for_leader_epoch.handle,
        requires(
            unless_on_cluster(
                CLUSTER_ACTION, need_on_each(DESCRIBE, TOPIC, topic_items(BY_EPOCH, BY_EPOCH, name="topic"))
            )
        ),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.ADD_PARTITIONS_TO_TXN: Api(
        add_partitions_to_txn.handle,
        requires(coordinator_checks.add_partitions_to_txn),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.ADD_OFFSETS_TO_TXN: Api(
        add_offsets_to_txn.handle,
        requires(need(WRITE, TRANSACTIONAL_ID, "transactional_id", error()), in_group(READ)),
        runs_on=ShardKey(attrgetter("transactional_id"), refuse_with()),
    ),
    ApiKey.END_TXN: Api(
        end_txn.handle,
        requires(need(WRITE, TRANSACTIONAL_ID, "transactional_id", error())),
        runs_on=OF_PRODUCER._replace(confirms_leadership=True),
    ),
    ApiKey.WRITE_TXN_MARKERS: Api(
        write_txn_markers.handle,
        audited(unless_on_cluster(CLUSTER_ACTION, need_on_cluster(ALTER, coordinator_checks.refuse_markers))),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.TXN_OFFSET_COMMIT: Api(
        txn_offset_commit.handle,
        requires(
            need(WRITE, TRANSACTIONAL_ID, "transactional_id", COMMITTED.refuse_all),
            need(READ, GROUP, "group_id", COMMITTED.refuse_all),
            need_on_each(READ, TOPIC, COMMITTED),
        ),
        runs_on=ShardKey(GROUP_ID, offset_commit.refuse_all),
    ),
    ApiKey.DESCRIBE_ACLS: Api(acls.describe, requires(need_on_cluster(DESCRIBE, error()))),
    ApiKey.CREATE_ACLS: Api(
        acls.create, audited(need_on_cluster(ALTER, positional_results("creations", "results").refuse_all))
    ),
    ApiKey.DELETE_ACLS: Api(
        acls.delete,
        audited(need_on_cluster(ALTER, positional_results("filters", "filter_results").refuse_all)),
    ),
    ApiKey.DESCRIBE_CONFIGS: Api(
        describe_configs.handle, requires(topic_checks.configs(Operation.DESCRIBE_CONFIGS, "results"))
    ),
    ApiKey.ALTER_CONFIGS: Api(
        alter_configs.handle, audited(topic_checks.configs(Operation.ALTER_CONFIGS, "responses"))
    ),
    ApiKey.DESCRIBE_LOG_DIRS: Api(
        describe_log_dirs.handle, requires(need_on_cluster(DESCRIBE, error())), runs_on=RunsOn.ANY_NODE
    ),
    ApiKey.SASL_AUTHENTICATE: Api(sasl.authenticate, PUBLIC, runs_on=RunsOn.ANY_NODE),
    ApiKey.CREATE_PARTITIONS: Api(
        create_partitions.handle,
        audited(need_on_each(ALTER, TOPIC, named_items("topics", "results", "name", "name"))),
    ),
    ApiKey.DELETE_GROUPS: Api(
        delete_groups.handle,
        audited(need_on_each(DELETE, GROUP, named_items("groups_names", "results", "group_id"))),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.ELECT_LEADERS: Api(elect_leaders.handle, ELECT_LEADERS_API),
    ApiKey.INCREMENTAL_ALTER_CONFIGS: Api(
        incremental_alter_configs.handle, audited(topic_checks.configs(Operation.ALTER_CONFIGS, "responses"))
    ),
    ApiKey.ALTER_PARTITION_REASSIGNMENTS: Api(
        reassignments.alter, audited(need_on_cluster(ALTER, refuse_reassignments))
    ),
    ApiKey.LIST_PARTITION_REASSIGNMENTS: Api(
        reassignments.list_pending, requires(need_on_cluster(DESCRIBE, error()))
    ),
    ApiKey.OFFSET_DELETE: Api(
        offset_delete.handle,
        audited(in_group(DELETE), coordinator_checks.offset_delete(need_on_each(READ, TOPIC, COMMITTED))),
        runs_on=OF_GROUP,
    ),
    ApiKey.DESCRIBE_CLIENT_QUOTAS: Api(
        quotas.describe, requires(need_on_cluster(Operation.DESCRIBE_CONFIGS, error()))
    ),
    ApiKey.ALTER_CLIENT_QUOTAS: Api(
        quotas.alter, audited(need_on_cluster(Operation.ALTER_CONFIGS, QUOTA_ENTRIES.refuse_all))
    ),
    ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: Api(
        credentials.describe, requires(need_on_cluster(DESCRIBE, refuse_users))
    ),
    ApiKey.ALTER_USER_SCRAM_CREDENTIALS: Api(
        credentials.alter, audited(need_on_cluster(ALTER, refuse_credentials))
    ),
    ApiKey.DESCRIBE_QUORUM: Api(describe_quorum.handle, requires(need_on_cluster(DESCRIBE, error()))),
    ApiKey.DESCRIBE_CLUSTER: Api(
        describe_cluster.handle, requires(topic_checks.cluster_operations), runs_on=RunsOn.ANY_NODE
    ),
    ApiKey.DESCRIBE_PRODUCERS: Api(
        describe_producers.handle,
        requires(need_on_each(READ, TOPIC, topic_items(("topics", "partition_indexes", None), BY_INDEX))),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.DESCRIBE_TRANSACTIONS: Api(
        describe_transactions.handle,
        requires(
            need_on_each(
                DESCRIBE,
                TRANSACTIONAL_ID,
                named_items("transactional_ids", "transaction_states", "transactional_id"),
            ),
            coordinator_checks.transaction_topics,
        ),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.LIST_TRANSACTIONS: Api(
        list_transactions.handle,
        requires(list_describable(TRANSACTIONAL_ID)),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.CONSUMER_GROUP_HEARTBEAT: Api(
        consumer_group_heartbeat.handle,
        requires(in_group(READ), coordinator_checks.subscription),
        runs_on=OF_GROUP,
    ),
    ApiKey.CONSUMER_GROUP_DESCRIBE: Api(
        consumer_group_describe.handle, DESCRIBES_MEMBERS, runs_on=RunsOn.ANY_NODE
    ),
    ApiKey.LIST_CONFIG_RESOURCES: Api(
        list_config_resources.handle, requires(need_on_cluster(Operation.DESCRIBE_CONFIGS, error()))
    ),
    ApiKey.DESCRIBE_TOPIC_PARTITIONS: Api(
        describe_topic_partitions.handle, requires(topic_checks.describe_topic_partitions)
    ),
    ApiKey.SHARE_GROUP_HEARTBEAT: Api(
        share_membership.heartbeat,
        requires(in_group(READ), coordinator_checks.subscription),
        runs_on=OF_GROUP,
    ),
    ApiKey.SHARE_GROUP_DESCRIBE: Api(share_membership.describe, DESCRIBES_MEMBERS, runs_on=RunsOn.ANY_NODE),
    ApiKey.SHARE_FETCH: Api(
        share_records.fetch, requires(in_group(READ), CHECKED_BY_FETCH), runs_on=RunsOn.ANY_NODE
    ),
    ApiKey.SHARE_ACKNOWLEDGE: Api(
        share_records.acknowledge, requires(in_group(READ), CHECKED_BY_FETCH), runs_on=RunsOn.ANY_NODE
    ),
    ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS: Api(
        share_offsets.describe,
        requires(
            need_on_each(DESCRIBE, GROUP, named_items("groups", "groups", "group_id", "group_id")),
            list_describable(TOPIC),
        ),
        runs_on=RunsOn.ANY_NODE,
    ),
    ApiKey.ALTER_SHARE_GROUP_OFFSETS: Api(
        share_offsets.alter,
        audited(
            in_group(READ),
            need_on_each(READ, TOPIC, topic_items(BY_INDEX, ("responses", *BY_INDEX[1:]), name="topic_name")),
        ),
        runs_on=OF_GROUP,
    ),
    ApiKey.DELETE_SHARE_GROUP_OFFSETS: Api(
        share_offsets.delete,
        audited(
            in_group(DELETE),
            coordinator_checks.offset_delete(
                need_on_each(READ, TOPIC, named_items("topics", "responses", "topic_name", "topic_name")),
                "responses",
            ),
        ),
        runs_on=OF_GROUP,
    ),
    ApiKey.SEALOG_MULTI_PRODUCER: Api(
        multi_producer.handle, MULTI_PRODUCER_API, runs_on=ShardKey(attrgetter("sink"), multi_producer.refuse)
    ),
    ApiKey.SEALOG_INSPECT: Api(inspection.handle, INSPECT_API, runs_on=RunsOn.ANY_NODE),
    ApiKey.SEALOG_TENANTS: Api(tenants.handle, TENANTS_API, runs_on=RunsOn.ANY_NODE),
    ApiKey.SEALOG_LAYOUT: Api(layout.handle, LAYOUT_API),
    ApiKey.SEALOG_CLUSTER: Api(cluster.handle, CLUSTER_API),
    ApiKey.SEALOG_BACKUP: Api(backup.handle, BACKUP_API),
    ApiKey.SEALOG_SNAPSHOT: Api(snapshot.handle, SNAPSHOT_API),
}

HANDLERS: Final[Mapping[int, Handler]] = {key: api.handler for key, api in API_TABLE.items()}
PERMISSIONS: Final[Mapping[int, Rule]] = {key: api.permissions for key, api in API_TABLE.items()}
