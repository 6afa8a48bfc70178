"""The broker's typed configuration. `broker.config.sources` fills it from a file, variables and flags.

Names follow Kafka's broker settings where the meaning is the same. Sizes are in bytes, and times in milliseconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from broker.config.listeners import Listener, resolve_listeners
from broker.config.security_config import ListenerConfig, SecurityConfig
from broker.config.sources import DEFAULT, ConfigError, Settings
from storage.tiered.urls import check_url
from wire.addresses import split_address
from wire.schemas.settings import RegistrySettings, parse_urls

Positive = Annotated[int, Meta(ge=1)]
NotNegative = Annotated[int, Meta(ge=0)]

MIB = 1024 * 1024
DEFAULT_ADMIN_LISTEN = "127.0.0.1:9644"


class Limits(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[limits]` table. Everything that can grow has a limit, at which clients get a Kafka error."""

    tenant_share_percent: Annotated[int, Meta(ge=1, le=100)] = 25
    """How much of each shared limit one principal may hold, unless it is a super user or has a share of its own."""
    reserve_percent: Annotated[int, Meta(ge=0, le=99)] = 10
    """How much of each shared limit only super users may take."""
    connections: Positive = 4_000
    """Client connections per node. Further ones are closed."""
    connections_per_address: Positive = 4_000
    """Client connections per node from one IP address. Super users may exceed it."""
    unauthenticated_connections_per_address: Positive = 256
    """Connections from one address that have not finished the TLS handshake and the login. A further one closes
    the oldest."""
    connection_idle_ms: Positive = 600_000
    """A connection is closed if it has had no request in progress for this long, like `connections.max.idle.ms`."""
    request_arrival_ms: Positive = 60_000
    """A connection is closed if one request has been arriving for this long."""
    request_bytes: Positive = 100 * MIB
    """The size of one request. A larger one closes its connection."""
    buffered_bytes: Positive = 512 * MIB
    """The memory for the requests and unsent responses of tenants, and for all requests above 4 MiB. A connection
    that would exceed it is closed."""
    connection_queued_bytes: Positive = 16 * MIB
    """Received requests plus unsent responses, per connection. Above this, the socket is not read."""
    connection_pending_requests: Positive = 1_000
    """Unanswered requests per connection. Above this, the socket is not read."""
    fetch_bytes: Positive = 55 * MIB
    """The size of one Fetch response, whatever the client asks for."""
    fetch_answer_bytes: Positive = 4 * MIB
    """The size at which a Fetch response ends even if the client allows more, unless `fetch.min.bytes` is higher.
    Small responses stay in the CPU caches, and the next fetch returns the rest.
    """
    fetch_session_partitions: Positive = 200_000
    """Partitions in all fetch sessions of a node together, at about 500 bytes each. A consumer that gets no session
    sends full fetches."""
    read_ahead_bytes: NotNegative = 64 * MIB
    """The memory for data that is read before consumers fetch it, for all connections together."""
    partitions: Positive = 20_000
    """Partitions of all topics together. Exceeding it gives INVALID_PARTITIONS."""
    partitions_per_topic: Positive = 10_000
    """Partitions of one topic. Exceeding it gives INVALID_PARTITIONS."""
    open_transactions: Positive = 20_000
    """Open transactions that one node coordinates. Exceeding it gives POLICY_VIOLATION."""
    transaction_memory_bytes: Positive = 512 * MIB
    """The names of transactional ids, the partitions and groups of large transactions, and the members of
    multi-producer transactions that one node coordinates. Exceeding it gives POLICY_VIOLATION."""
    multi_producer_transactions: Positive = 10_000
    """Undecided batches of sinks that one node coordinates. Exceeding it gives POLICY_VIOLATION."""
    producer_ids_per_principal: Positive = 100_000
    """New producer ids per hour that one node gives to one tenant."""
    transactional_ids: Positive = 1_000_000
    """Transactional ids that one node coordinates and that have not expired."""
    sinks: Positive = 100_000
    """Sinks that one node coordinates and that have not expired. A new sink then gets POLICY_VIOLATION."""
    producers_per_topic: Positive = 200_000
    """Producer states per range, one per producer and partition. The longest idle one is evicted."""
    replicas_per_node: Positive = 50_000
    """Replicas of ranges on one node, each of which keeps a file open. A node lowers this to what its open-file limit
    allows. Exceeding it gives POLICY_VIOLATION."""
    ranges_per_topic: Positive = 256
    """Ranges of one topic. Each has its own active file and is flushed separately."""
    compaction_keys: Positive = 1_000_000
    """The keys that one compaction job indexes; later jobs handle the rest. Each key takes about 150 bytes in the
    compaction process.
    """
    groups: Positive = 10_000
    """Consumer groups that one node coordinates, including those that only have offsets. Exceeding it gives
    GROUP_MAX_SIZE_REACHED, or INVALID_COMMIT_OFFSET_SIZE for a commit."""
    group_memory_bytes: Positive = 256 * MIB
    """The members, subscriptions and assignments that one node coordinates, and its share sessions. Exceeding it
    gives GROUP_MAX_SIZE_REACHED or SHARE_SESSION_LIMIT_REACHED."""
    offset_bytes: Positive = 1024 * MIB
    """The committed offsets on one node, at about 500 bytes each, and its share-partitions, at 2 KB or more.
    Exceeding it gives INVALID_COMMIT_OFFSET_SIZE, or POLICY_VIOLATION for a new share-partition."""
    topic_patterns: Positive = 2_000
    """The patterns that KIP-848 consumers subscribe to on one node. A principal's equal patterns in one coordinator
    shard count once. Exceeding it gives GROUP_MAX_SIZE_REACHED."""
    group_settings: Positive = 10_000
    """Consumer groups with settings of their own. Exceeding it gives POLICY_VIOLATION."""
    group_members: Positive = 2_000
    """Members of one consumer group. Exceeding it gives GROUP_MAX_SIZE_REACHED."""
    offset_metadata_bytes: Positive = 4_096
    """The metadata string of a committed offset. Exceeding it gives OFFSET_METADATA_TOO_LARGE."""
    snapshots: Positive = 256
    """Snapshots that clients are taking at once. Exceeding it gives THROTTLING_QUOTA_EXCEEDED."""
    admin_requests: Positive = 32
    """Requests of the console and the admin API that one node works on at a time. Further ones get status 429."""
    users: Positive = 10_000
    """Stored SCRAM users."""
    acls: Positive = 30_000
    """Stored ACLs."""
    quotas: Positive = 10_000
    """Entities with client quotas."""


class RemoteStorageConfig(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[remote_storage]` table: the object store of backups, and of topics with `remote.storage.enable=true`."""

    url: str = ""
    """s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, file:///PATH or a directory. If empty, a single
    broker uses `remote` in its data directory, and a cluster refuses tiered topics. Use the same store on all nodes."""
    restore_url: str = ""
    """Where `sealog restore` finds what other clusters wrote, if not at `url`. It is only read, with the same
    `options`."""
    options: dict[str, str] = msgspec.field(default_factory=dict)
    """Options of the store's client, such as `endpoint`, `region`, `access_key_id` and `secret_access_key`. Credentials
    can also come from the provider's usual environment variables or from the machine's identity."""
    interval_ms: Positive = 1_000
    """How often a range leader looks for segments to upload and for local segments to delete."""
    cache_bytes: Annotated[int, Meta(ge=4 * MIB)] = 128 * MIB
    """The memory for remote data that consumers are reading."""
    read_threads: Positive = 8
    """The number of concurrent reads from the store."""
    deletion_grace_ms: NotNegative = 86_400_000
    """How long the objects of a deleted tiered topic stay, so that `sealog restore TOPIC` can bring it back."""


class BackupConfig(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[backup]` table. The controller's values count, so use the same on all nodes."""

    interval_ms: NotNegative = 0
    """The time from the end of one backup to the start of the next. 0 turns scheduled backups off."""
    keep: Positive = 24
    """How many backups are kept. Each new one, scheduled or not, deletes the oldest beyond this number."""


class SchemaRegistryConfig(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[schema_registry]` table: where the console finds the schemas of Avro and Protobuf records."""

    url: str = ""
    """The URL of a Confluent-compatible schema registry, or several separated by commas. Only the console uses it."""
    username: str = ""
    """For HTTP basic authentication."""
    password: str = ""
    """The password of `username`."""
    ca_file: str = ""
    """A PEM file with the authorities to trust, instead of the system's."""

    def settings(self) -> RegistrySettings | None:
        """The settings of a registry client, or None without a URL. Raises ValueError if a URL is invalid."""
        urls = parse_urls(self.url)
        user_info = f"{self.username}:{self.password}" if self.username else None
        return RegistrySettings(urls, user_info, self.ca_file or None) if urls else None


class BrokerConfig(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """All settings of `sealog serve`. The defaults run a single broker on localhost."""

    data: str = "sealog-data"
    """The data directory. It is created if it does not exist."""
    listen: str = "127.0.0.1:9092"
    """HOST:PORT of the listener for Kafka clients. Port 0 picks a free port."""
    advertised_listener: str | None = None
    """HOST:PORT that clients are sent to. Default: the listening address, or the host name if that is a wildcard."""
    admin_listen: str | None = None
    """HOST:PORT of the console, metrics and health checks, or "off". If not given: 127.0.0.1:9644, or a free port if
    that one is taken."""
    admin_allowed_hosts: list[str] = msgspec.field(default_factory=list)
    """Further host names under which the admin listener may be reached; "*" allows all. IP addresses, localhost, the
    machine's name and the names in the listener settings always work. This protects against DNS rebinding."""
    logging_level: Literal["debug", "info", "warning", "error"] = "info"
    """The least severe level that is logged."""
    logging_format: Literal["text", "json"] = "text"
    """The format of the log on standard error."""
    node_id: NotNegative = 1
    """This node's id. In a cluster, it must be listed in `peers`, and a removed node's id cannot be used again."""
    broker_rack: str = ""
    """This node's rack, or empty. Replicas are spread over racks, and consumers can fetch from their own rack."""
    default_replication_factor: Positive = 3
    """The replication factor of topics that are created without one, capped at the number of nodes.

    The coordinator shards have this many replicas too, but at least three.
    """
    peers: list[str] = msgspec.field(default_factory=list)
    """ID@HOST:PORT of the peer listener of every node, including this one. Empty for a single broker."""
    peer_listen: str | None = None
    """HOST:PORT to which the peer listener binds, such as 0.0.0.0:9192. Default: this node's address in `peers`."""
    cluster_secret_file: str = ""
    """The file with the secret that all nodes share. If empty, the secret is read from $SEALOG_CLUSTER_SECRET."""
    election_timeout_ms: Positive = 1_000
    """A leader that is silent for one to two of these timeouts is replaced. Use the same value on all nodes."""
    disk_stall_timeout_ms: Positive = 10_000
    """A node whose disk takes longer for one operation reports it, and leaves its ranges to its peers until it ends."""
    num_partitions: Positive = 1
    auto_create_topics: bool = True
    delete_topic_enable: bool = True
    """Whether topics can be deleted. The controller's value counts, so use the same on all nodes."""
    message_max_bytes: Positive = 1_048_588
    segment_bytes: Annotated[int, Meta(ge=1 << 16, le=(1 << 31) - 1)] = 1 << 30
    retention_ms: Annotated[int, Meta(ge=-1)] = -1
    """The default of the topic setting `retention.ms`. -1 means no limit."""
    retention_bytes: Annotated[int, Meta(ge=-1)] = -1
    """The default of the topic setting `retention.bytes`, which applies per partition. -1 means no limit."""
    segment_ms: Positive = 604_800_000
    """The age at which a segment is sealed."""
    cleanup_policy: Annotated[list[Literal["delete", "compact"]], Meta(min_length=1)] = msgspec.field(
        default_factory=lambda: ["delete"]
    )
    delete_retention_ms: NotNegative = 86_400_000
    min_cleanable_dirty_ratio: Annotated[float, Meta(ge=0, le=1)] = 0.5
    min_compaction_lag_ms: NotNegative = 0
    max_compaction_lag_ms: Positive = (1 << 63) - 1
    compression_type: Literal["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"] = "producer"
    """The default of the topic setting `compression.type`."""
    min_insync_replicas: Positive = 1
    """The default of the topic setting `min.insync.replicas`."""
    max_incremental_fetch_session_cache_slots: NotNegative = 1_000
    """The maximum number of fetch sessions (KIP-227) on this node. 0 turns them off."""
    flush_linger_ms: NotNegative = 20
    """How long written data may stay unflushed if no request waits for it."""
    kernel_flush: bool = True
    """Flush files with Linux asynchronous I/O if it is available."""
    flush_threads: Positive = 16
    """The maximum number of flush threads, which are used without `kernel_flush` and started on demand."""
    transaction_max_timeout_ms: Positive = 900_000
    durable_transaction_threshold_ms: NotNegative = 60_000
    """Producers whose `transaction.timeout.ms` is above this get durable transactions: each write waits for a flush,
    and no node failure or power cut aborts the transaction. 0 makes all transactions durable."""
    transaction_stuck_ms: Positive = 300_000
    """A transaction that has been open for longer is reported as the problem `transaction_stuck`."""
    transaction_two_phase_commit: bool = False
    """Allow two-phase commit (KIP-939). Such transactions never time out."""
    transactional_id_expiration_ms: Positive = 604_800_000
    """How long an unused transactional id is kept."""
    transaction_remove_expired_transaction_cleanup_interval_ms: Positive = 3_600_000
    """How often expired transactional ids and sinks are removed."""
    sink_expiration_ms: Positive = 2_592_000_000
    """How long the last committed batch of a sink (multi-producer transactions) is remembered."""
    producer_id_expiration_ms: Positive = 86_400_000
    group_min_session_timeout_ms: Positive = 1_000
    group_max_session_timeout_ms: Positive = 1_800_000
    group_initial_rebalance_delay_ms: NotNegative = 0
    group_consumer_session_timeout_ms: Positive = 45_000
    """How long a member of a KIP-848 group may miss heartbeats before it is removed."""
    group_consumer_heartbeat_interval_ms: Positive = 5_000
    """The maximum heartbeat interval. A shorter one is used while there are few members."""
    group_consumer_assignment_interval_ms: NotNegative = 1_000
    """The maximum delay between two assignments of a group. Small groups are reassigned at once."""
    group_consumer_assignors: Annotated[list[Literal["uniform", "range"]], Meta(min_length=1)] = (
        msgspec.field(default_factory=lambda: ["uniform", "range"])
    )
    """The available assignors. The first is the default."""
    group_consumer_migration_policy: Literal["bidirectional", "upgrade", "downgrade", "disabled"] = (
        "bidirectional"
    )
    """The directions in which a non-empty group may be converted between the classic and KIP-848 protocols."""
    group_share_session_timeout_ms: Positive = 45_000
    """How long a member of a share group may miss heartbeats before it is removed."""
    group_share_heartbeat_interval_ms: Positive = 5_000
    """The maximum heartbeat interval in share groups."""
    group_share_assignment_interval_ms: NotNegative = 1_000
    """The maximum delay between two assignments of a share group."""
    group_share_record_lock_duration_ms: Annotated[int, Meta(ge=1_000, le=3_600_000)] = 30_000
    """How long a share consumer may hold a record before it is delivered again."""
    group_share_delivery_count_limit: Annotated[int, Meta(ge=2, le=32_767)] = 5
    """How often a share group delivers a record before it gives up on it."""
    group_share_partition_max_record_locks: Annotated[int, Meta(ge=100, le=10_000)] = 2_000
    """How many records of one partition a share group may have delivered and not finished."""
    errors_deadletterqueue_auto_create_topics_enable: bool = False
    """Whether a share group's dead-letter topic is created for its first letter if it does not exist."""
    errors_deadletterqueue_topic_name_prefix: str = "dlq."
    """The name of a share group's dead-letter topic must begin with this."""
    offsets_retention_minutes: Positive = 10_080
    """How long a group's offsets outlive its last member."""
    offsets_retention_check_interval_ms: Positive = 600_000
    layout_automatic: bool = False
    """Split and merge ranges automatically. If false, the policy only gives advice (`sealog layout --plan`)."""
    layout_check_interval_ms: Positive = 5_000
    """How often the load of the ranges is measured for the split and merge policy."""
    retention_check_interval_ms: Positive = 300_000
    """How often the broker checks for segments to delete, or to seal because of their age."""
    compaction_interval_ms: Positive = 15_000
    """How often the broker checks for topics to compact (cleanup.policy=compact)."""
    disk_reserve_bytes: NotNegative = 256 * MIB
    """Produce requests are refused rather than leave less free disk space than this, or than a tenth of the disk if
    that is smaller. Metadata, deletion and compaction use the reserve."""
    repair_damaged_replicas: bool = True
    """A cluster node rebuilds damaged, missing or outdated data from its peers. If false, finding such data at startup
    stops the node, and the files are left for inspection."""
    dead_node_timeout_ms: NotNegative = 900_000
    """How long a cluster node may be down before its replicas are rebuilt on other nodes. 0 turns this off."""
    scrub_bytes_per_second: NotNegative = 4 * MIB
    """How fast a node verifies the checksums of its sealed segments in the background. 0 turns this off."""
    scrub_interval_ms: Positive = 86_400_000
    """How often all sealed segments are verified again."""
    coordinator_shards: Annotated[int, Meta(ge=1, le=1024)] = 36
    """How many shards coordinate transactions and consumer groups. At most this many nodes share that work. Only the
    value with which the cluster or single broker first starts counts."""
    coordinator_segment_bytes: Annotated[int, Meta(ge=1 << 10, le=1 << 30)] = 2 * MIB
    """The segment size of the coordinator shards' logs. A new coordinator replays up to twice its live records plus one
    segment."""
    snapshot_log_bytes: Positive = 4 * MIB
    """The metadata store writes a snapshot when its log has grown by this much."""
    limits: Limits = Limits()
    remote_storage: RemoteStorageConfig = msgspec.field(default_factory=RemoteStorageConfig)
    schema_registry: SchemaRegistryConfig = SchemaRegistryConfig()
    backup: BackupConfig = BackupConfig()
    security: SecurityConfig = msgspec.field(default_factory=SecurityConfig)
    listeners: dict[str, ListenerConfig] = msgspec.field(default_factory=dict)
    """Listeners in addition to `listen`, by name. All nodes of a cluster need the same names."""


def read_settings(
    path: str | None,
    environment: Mapping[str, str],
    assignments: Iterable[str] = (),
    flags: Iterable[tuple[str, str, str]] = (),
) -> Settings[BrokerConfig]:
    """Merge the sources of settings. Each argument overrides those before it.

    Args:
        path: The TOML file, if any.
        assignments: The arguments of `--set`.
        flags: (setting, text, flag) for each flag that stands for one setting.

    Raises:
        ConfigError: The file cannot be read, a name is unknown, or a value cannot be parsed.
    """
    settings = Settings(BrokerConfig)
    if path is not None:
        settings.add_file(path)
    settings.add_environment(environment)
    settings.add_assignments(assignments)
    for name, text, flag in flags:
        settings.add_text((name,), text, flag)
    return settings


def validated(settings: Settings[BrokerConfig]) -> BrokerConfig:
    """Build the configuration, and check the settings against each other. Reads no files. Raises ConfigError."""
    config = settings.build()

    @contextmanager
    def checking(*names: str) -> Iterator[None]:
        """Turn a ValueError into a ConfigError that says where these settings come from."""
        try:
            yield
        except ValueError as error:
            given = [
                f"{name} from {source}" for name in names if (source := settings.source((name,))) != DEFAULT
            ]
            raise ConfigError(f"{error} ({', '.join(given)})" if given else str(error)) from error

    for kind in ("consumer", "share"):
        timing = f"group_{kind}_heartbeat_interval_ms", f"group_{kind}_session_timeout_ms"
        with checking(*timing):
            if getattr(config, timing[0]) >= getattr(config, timing[1]):
                raise ValueError(" must be below ".join(timing))
    bounds = "group_min_session_timeout_ms", "group_max_session_timeout_ms"
    with checking(*bounds):
        if config.group_min_session_timeout_ms > config.group_max_session_timeout_ms:
            raise ValueError(" must not be above ".join(bounds))
    with checking("listen", "advertised_listener", "listeners"):
        listeners_of(config)
    with checking("admin_listen"):
        if config.admin_listen not in (None, "off"):
            split_address(config.admin_listen)
    try:
        config.schema_registry.settings()
    except ValueError as error:
        raise ConfigError(f"schema_registry.url: {error}") from error
    for name in "url", "restore_url":
        try:
            check_url(getattr(config.remote_storage, name))
        except ValueError as error:
            raise ConfigError(f"remote_storage.{name}: {error}") from error
    if config.peers and config.remote_storage.restore_url and not config.remote_storage.url:
        raise ConfigError("on a cluster, remote_storage.restore_url needs remote_storage.url too")
    if config.backup.interval_ms and not config.remote_storage.url:
        raise ConfigError("backup.interval_ms needs remote_storage.url, the store that holds the backups")
    with checking("peers"):
        peers = parse_peers(config.peers)
    with checking("node_id", "peers"):
        if peers and config.node_id not in peers:
            raise ValueError(f"node {config.node_id} is not among the peers {sorted(peers)}")
    with checking("peer_listen"):
        if config.peer_listen:
            split_address(config.peer_listen)
    return config


def listeners_of(config: BrokerConfig) -> list[Listener]:
    """All listeners, the default one first. Raises ValueError unless `config` was validated."""
    return resolve_listeners(config.listen, config.advertised_listener, config.security, config.listeners)


def peer_listen_address(config: BrokerConfig) -> tuple[str, int]:
    """The address to which a node with peers binds its peer listener. `config` must have been validated."""
    return (
        split_address(config.peer_listen) if config.peer_listen else parse_peers(config.peers)[config.node_id]
    )


def parse_peers(peers: Iterable[str]) -> dict[int, tuple[str, int]]:
    """Parse "id@host:port" entries into {id: (host, port)}.

    Raises:
        ValueError: An entry is malformed, or an id appears twice.
    """
    found: dict[int, tuple[str, int]] = {}
    for peer in peers:
        number, at, address = peer.strip().replace("=", "@", 1).partition("@")
        if not at or not number.isdigit():
            raise ValueError(f"{peer!r} is not ID@HOST:PORT")
        if int(number) in found:
            raise ValueError(f"node {number} is named twice among the peers")
        found[int(number)] = split_address(address)
    return found
