"""Tenants of a simulated cluster, and a way to take more of each `Resource`."""

import itertools
import struct
from unittest import mock

from broker.config.broker_config import Limits
from broker.net.server import Server
from broker.snapshots.taker import Snapshot
from raftish.tasks import Future
from tests.support.sim.node import ConnectionClosed
from tests.unit.broker.security.world import World
from txn.ledger import Resource
from wire.admin import multi_producer, tenants
from wire.admin.snapshots import TakeSnapshot
from wire.apis import ApiKey

HOSTILE = ("mallory", "trudy", "eve", "oscar", "chuck")


class SharedWorld(World):
    """Each tenant may do anything with names that begin with its own, and use the topic "public"."""

    def __init__(self, nodes=1, **config):
        super().__init__(nodes, **config)
        self.numbers = itertools.count()
        self.create_topics("public")
        self.grant("*", "read topic public", "write topic public")
        for user in ("alice", *HOSTILE):
            self.grant(user, *(f"all {kind} {user}..." for kind in ("topic", "group", "transactional_id")))
        self._server = Server(self.coordinator)
        self.coordinator.access.audit.sink = self.node.access.audit.sink

    @classmethod
    def with_limit(cls, nodes, resource, limit):
        if resource is Resource.FETCH_SESSIONS:
            return cls(nodes, max_incremental_fetch_session_cache_slots=limit)
        if resource is Resource.AUDIT_BYTES:
            return cls(nodes, security={"audit_bytes_per_s": limit})
        name = "producer_ids_per_principal" if resource is Resource.PRODUCER_IDS else resource.value
        return cls(nodes, limits=Limits(**{name: limit}))

    def connect(self, user):
        return self.client(user, node=self.coordinator)

    def name(self, user):
        return f"{user}-{next(self.numbers)}"

    def usage(self, user, resource):
        """Ask the node that accounts for the resource, as the super user."""
        node = (
            self.controller
            if resource in (Resource.PARTITIONS, Resource.GROUP_SETTINGS, Resource.SNAPSHOTS)
            else self.coordinator
        )
        request = tenants.Describe(principal=f"User:{user}")
        found = self.client(node=node).ask_private(ApiKey.SEALOG_TENANTS, request).usage
        return next(one for one in found if one.resource == resource)

    def evict(self, user):
        return self.connect("admin").ask_private(
            ApiKey.SEALOG_TENANTS, tenants.Evict(principal=f"User:{user}")
        )

    # Each of the following takes a little more, and returns whether it was granted.

    def open_connection(self, user):
        client = self.connect(user)
        client.host, client.disconnect = "10.0.0.7", client.session.close
        self._server.clients.add(client)
        self._server.clients.authenticated(client, f"User:{user}")
        return not client.closed

    def leave_response_unread(self, user):
        client = self.connect(user)
        client.write = lambda buffers: None
        for _ in range(4):
            if not client.closed:
                client.send(ApiKey.LIST_TRANSACTIONS, 0, state_filters=["x" * 20_000])
                self.scheduler.advance(20)
        return not client.closed

    def begin_request(self, user, size_bytes=4 << 20):
        """Send all but the last byte of a request, for as long as the broker reads. Returns the client."""
        client, left = self.connect(user), size_bytes - 5
        client.session = self._server.open_session(client, "sim", caller=client.session.caller)
        client.session.received(struct.pack(">ihh", size_bytes, ApiKey.PRODUCE, 9))
        while left and client.reading and not client.closed:
            piece = min(left, 256 << 10)
            client.session.received(bytes(piece))
            left -= piece
        return client

    def open_fetch_session(self, user):
        topics = [{"topic": "public", "partitions": [{"partition": 0}]}]
        return self.connect(user).ask(ApiKey.FETCH, 12, session_epoch=0, topics=topics).session_id != 0

    def join(self, user, group=None, metadata_bytes=10_000, **fields):
        return self.connect(user).ask(
            ApiKey.JOIN_GROUP,
            fields.pop("version", 3),
            group_id=group or self.name(user),
            session_timeout=1_800_000,
            rebalance_timeout=1_800_000,
            protocol_type="consumer",
            protocols=[{"name": "range", "metadata": bytes(metadata_bytes)}],
            **fields,
        )

    def join_classic(self, user):
        return not self.join(user).error_code

    def ask_for_member_id(self, user):
        return bool(self.join(user, version=4, metadata_bytes=0).member_id)

    def replace_stored_metadata(self, user):
        """The stored generation keeps the large metadata that the member has since replaced."""
        group = self.name(user)
        joined = self.join(user, group)
        if joined.error_code:
            return False
        self.connect(user).ask(
            ApiKey.SYNC_GROUP, 1, group_id=group, generation_id=1, member_id=joined.member_id
        )
        return not self.join(user, group, 0, member_id=joined.member_id).error_code

    def heartbeat(self, user, **fields):
        first = {
            "group_id": self.name(user),
            "member_id": "m",
            "rebalance_timeout": 60_000,
            "topic_partitions": [],
        }
        return self.connect(user).call(ApiKey.CONSUMER_GROUP_HEARTBEAT, **first | fields)

    def subscribe(self, user):
        return not self.heartbeat(
            user, subscribed_topic_regex=self.name(user), rack_id="r" * 10_000
        ).error_code

    def commit_offset(self, user, group=None):
        topics = [
            {"name": "public", "partitions": [{"partition_index": 0, "committed_metadata": "m" * 4_000}]}
        ]
        response = self.connect(user).ask(
            ApiKey.OFFSET_COMMIT, 8, group_id=group or self.name(user), topics=topics
        )
        return not response.topics[0].partitions[0].error_code

    def init_producer(self, user, name=None):
        """Returns the fields that identify the producer, or None."""
        granted = self.connect(user).call(
            ApiKey.INIT_PRODUCER_ID, transactional_id=name, transaction_timeout=900_000
        )
        fields = {
            "transactional_id": name,
            "producer_id": granted.producer_id,
            "producer_epoch": granted.producer_epoch,
        }
        return None if granted.error_code else fields

    def hold_offset(self, user):
        name = self.name(user)
        topics = [
            {"name": "public", "partitions": [{"partition_index": 0, "committed_metadata": "m" * 4_000}]}
        ]
        producer = self.init_producer(user, name)
        response = self.connect(user).ask(
            ApiKey.TXN_OFFSET_COMMIT, 5, group_id=name, topics=topics, **producer
        )
        return not response.topics[0].partitions[0].error_code

    def register_id(self, user):
        return self.init_producer(user, self.name(user).ljust(3_000, "x"))

    def begin_transaction(self, user):
        producer = self.init_producer(user, self.name(user))
        group = user.ljust(3_000, "x")
        return (
            producer
            and not self.connect(user).call(ApiKey.ADD_OFFSETS_TO_TXN, group_id=group, **producer).error_code
        )

    def commit_batch(self, user):
        request = multi_producer.Commit(sink=self.name(user), members=())
        return not self.connect(user).ask_private(ApiKey.SEALOG_MULTI_PRODUCER, request).error

    def enlist(self, user):
        sink = self.name(user)
        member = multi_producer.Member(*self.init_producer(user, f"{sink}#1").values())
        request = multi_producer.Enlist(sink=sink, member=member, timeout_ms=3_600_000)
        return not self.connect(user).ask_private(ApiKey.SEALOG_MULTI_PRODUCER, request).error

    def await_snapshot(self, user):
        client = self.client(user, node=self.controller)
        with mock.patch.object(Snapshot, "take", mock.Mock(return_value=Future())):
            client.send_private(ApiKey.SEALOG_SNAPSHOT, TakeSnapshot(topics=("public",)))
            self.scheduler.advance(50)
        return not client.answers

    def configure_group(self, user):
        configs = [{"name": "consumer.session.timeout.ms", "value": "50000"}]
        resources = [{"resource_type": 32, "resource_name": self.name(user), "configs": configs}]
        return (
            not self.client(user)
            .call(ApiKey.INCREMENTAL_ALTER_CONFIGS, resources=resources)
            .responses[0]
            .error_code
        )

    def create_topic(self, user, name=None, partitions=1):
        topics = [{"name": name or self.name(user), "num_partitions": partitions, "replication_factor": 1}]
        return (
            not self.client(user)
            .call(ApiKey.CREATE_TOPICS, topics=topics, timeout=30_000)
            .topics[0]
            .error_code
        )

    def create_topic_automatically(self, user):
        return (
            not self.client(user)
            .ask(ApiKey.METADATA, 1, topics=[{"name": self.name(user)}])
            .topics[0]
            .error_code
        )

    def add_partition(self, user):
        topic = self.controller.topics.get(user)
        if topic is None:
            return self.create_topic(user, user)
        topics = [{"name": user, "count": len(topic.partitions) + 1, "assignments": None}]
        return (
            not self.client(user)
            .call(ApiKey.CREATE_PARTITIONS, topics=topics, timeout=30_000)
            .results[0]
            .error_code
        )

    def make_audited_change(self, user):
        try:
            self.connect(user).call(ApiKey.DELETE_GROUPS, groups_names=[user + "x" * 1_000])
        except ConnectionClosed:
            return False
        return True
