"""A cluster in virtual time, with simulated disks, network links and clients.

Killing a node cuts its power, so any unflushed write may be lost. Links can drop and delay messages, or be cut.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from dataclasses import replace

import msgspec

from broker.config.broker_config import BrokerConfig
from broker.metadata.node_registry import NodeState
from broker.net.session import Session
from raftish.core.config import Config
from tests.support.sim.bucket import SimBucket
from tests.support.sim.disk import SimDisk
from tests.support.sim.node import SimClient, batch
from tests.support.sim.process import Peering, RelayedTo, SimCompaction, load_node
from tests.support.sim.world import Port, SimWorld
from txn.store import MetaStoreError
from wire.apis import ApiKey
from wire.errors import ErrorCode, KafkaError
from wire.records.batch import BATCH_HEADER_SIZE, parse_header
from wire.records.encoding import iterate_records

RAFT = Config(election_timeout_ms=200, heartbeat_ms=30, retry_ms=100)
WAIT_MS = 400


class Relay:
    """Forwards requests to the controller after 1 ms."""

    def __init__(self, cluster, node):
        self.cluster = cluster
        self.node = node

    def ask(self, frame, done):
        self.cluster.scheduler.call_later(1, self._ask, frame, done)

    def _ask(self, frame, done):
        member = self.cluster.members.get(self.node)
        leader = member.links.next_hop(member.view.controller()) if member is not None else None
        there = self.cluster.members.get(leader)
        if there is None or there is member or (self.node, leader) in self.cluster.cut:
            done(None)
        else:
            RelayedTo(lambda transport: Session(there.node, transport, "relay", from_peer=True), frame, done)


class SimRanges(SimWorld):
    """Runs a cluster node on each machine. The test sends the requests and injects the faults."""

    def __init__(self, seed, racks=None, nodes=3, **config):
        super().__init__(seed)
        self.racks = racks or {}
        # A repair would hide the damage that a bug has caused.
        defaults = {"segment_bytes": 1 << 16, "repair_damaged_replicas": False, "scrub_bytes_per_second": 0}
        self.config = BrokerConfig(**(defaults | config))
        self.names: tuple[int, ...] = tuple(range(nodes))
        self.disks = {n: SimDisk(self.scheduler, flush_delay_ms=1.0) for n in self.names}
        self.fatal: list[Exception] = []
        self.bucket = SimBucket(seed)
        self.told: dict[int, tuple[int, ...]] = {}
        """The `--peers` list of each node that joined later."""
        self.jobs = Counter()
        """Number of compaction jobs that succeeded (True) and failed (False)."""
        self.removed: set[int] = set()
        """Nodes that were removed from the cluster and have shut down."""
        self.stopping: set[int] = set()
        """Nodes whose clean shutdown is in progress."""
        for node in self.names:
            self.start(node)

    def start(self, node, *, reboot=True):
        """Start a node after a power cut. Without `reboot` only its process has died, and no write is lost."""
        disk = self.crash_disk(node, "power", self.rng.random()) if reboot else self.crash_disk(node, "kill")
        process = self.boot(node)
        addresses = {name: (f"peer-{name}", 1) for name in self.told.get(node, self.names)}
        member = self.members[node] = load_node(
            disk,
            process,
            msgspec.structs.replace(self.config, node_id=node, broker_rack=self.racks.get(node, "")),
            self.rng,
            fatal=lambda error: self._failed(node, error),
            host=f"sim-{node}",
            peering=Peering(addresses, Port(self, node), Relay(self, node), RAFT),
            compaction=SimCompaction(
                disk,
                process,
                lambda: self.rng.choice((1, 10, 200)),
                lambda succeeded: self.jobs.update([succeeded]),
            ),
            bucket=self.bucket,
        )
        member.rpc._report = self.fatal.append  # a node must understand all that its peers send
        member.start()

    def _failed(self, node, error):
        if "was removed" not in str(error):
            self.fatal.append(error)
        elif node not in self.removed:
            self.removed.add(node)
            self.scheduler.call_soon(self.cut_power, node)

    def come(self, node, told):
        """Start a new node with an empty disk. Its `--peers` list is `told` plus the node itself."""
        self.names = (*self.names, node)
        self.disks[node] = SimDisk(self.scheduler, flush_delay_ms=1.0)
        self.told[node] = (*told, node)
        self.start(node)

    def cut_power(self, node):
        """Stop a node at once. Its next `start` decides which unflushed writes are lost."""
        self.halt(node)

    def replace_disk(self, node, backup=None):
        """Restart a node on an empty disk, or on the result of `SimDisk.backup`."""
        self.disks[node] = backup or SimDisk(self.scheduler, flush_delay_ms=1.0)
        self.start(node)

    def stop(self, node):
        """Shut a node down cleanly. It disappears once it has transferred its leaderships and flushed."""
        member = self.members[node]
        self.stopping.add(node)

        def stopped():
            self.stopping.discard(node)
            if self.members.get(node) is member:
                self.cut_power(node)

        member.stop(lambda: self.scheduler.call_soon(stopped))

    def start_stopped(self):
        """Start every node that is down and has not been removed."""
        for node in self.names:
            if node not in self.members and node not in self.removed:
                self.start(node)

    def heal(self):
        self.heal_network()
        self.start_stopped()

    def run_until(self, condition, max_ms=60_000):
        self.scheduler.run_until(lambda: bool(self.fatal) or condition(), max_ms=max_ms)
        assert not self.fatal, self.fatal

    def advance(self, ms):
        self.scheduler.advance(ms)
        assert not self.fatal, self.fatal

    def controller(self):
        """Wait until exactly one node acts as controller, and return that node."""
        self.run_until(lambda: sum(one.node.controller is not None for one in self.members.values()) == 1)
        return next(one for one in self.members.values() if one.node.controller is not None)

    def coordinator(self, key):
        """Return the coordinator of `key` according to a random node, or that node if it names none that is up."""
        node = self.rng.choice(list(self.members))
        named = self.members[node].view.coordinator(key)
        return named if named in self.members else node

    def coordinator_of(self, key):
        """Wait until exactly one node leads the shard of a transactional id, sink or group and serves it. Return it."""

        def leaders():
            return [one for one in self.members.values() if one.shards.leads(one.shards.number_of(key))]

        def serves():
            found = [one.shards.find(one.shards.number_of(key)) for one in leaders()]
            return len(found) == 1 and not isinstance(found[0], ErrorCode)

        self.run_until(serves)
        return leaders()[0]

    def shard_of(self, key):
        """Return the `CoordinatorShard` of `key` on `coordinator_of(key)`."""
        shards = self.coordinator_of(key).shards
        return shards.get(shards.number_of(key))

    def shard_group(self, key):
        """Return the Raft group that holds the shard of `key`."""
        member = self.coordinator_of(key)
        return member.topics.shard_groups[member.shards.number_of(key)]

    def move_coordinator(self, key, node):
        """Make `node`, which must have a replica of it, the leader of the shard of `key`."""
        while (member := self.coordinator_of(key)).node_id != node:
            member.leaderships.transfer_leadership(self.shard_group(key), node)
            self.advance(20)

    def serving_shards(self):
        """Return the shards of all nodes, or None while a shard has no leader, or has two, or is loading."""
        members = self.members.values()
        count = max(one.view.shard_count for one in members)
        if not count or any(one.shards.is_loading for one in members):
            return None
        if any(sum(one.shards.leads(number) for one in members) != 1 for number in range(count)):
            return None
        return [shard for one in members for shard in one.shards]

    def client(self, node):
        return SimClient(self.members[node].node, self.scheduler)

    def ask(self, node, key, version, /, **fields):
        """Send a request and return the response, or None if the connection closes or `WAIT_MS` passes."""
        client = self.client(node)
        number = client.send(key, version, **fields)
        ended = []
        self.scheduler.call_later(WAIT_MS, ended.append, None)
        self.run_until(lambda: number in client.answers or client.closed or bool(ended))
        if number not in client.answers:
            client.session.lost()
        return client.answers.get(number)

    def send(self, node, key, version, /, **fields):
        """Send a request without waiting for the response."""
        self.client(node).send(key, version, **fields)

    def create_topic(self, name, partitions, factor=3, **configs):
        """Create a topic, retrying until a node answers. Names in `configs` use `_` for dots.

        TOPIC_ALREADY_EXISTS counts as success on a retry, because an earlier attempt may have taken effect.
        """
        was_asked = False
        while True:
            answer = self.ask(
                self.rng.choice(list(self.members)),
                ApiKey.CREATE_TOPICS,
                7,
                topics=(
                    {
                        "name": name,
                        "num_partitions": partitions,
                        "replication_factor": factor,
                        "assignments": (),
                        "configs": tuple(
                            {"name": key.replace("_", "."), "value": str(value)}
                            for key, value in configs.items()
                        ),
                    },
                ),
                timeout=30_000,
                validate_only=False,
            )
            if answer is None or answer.topics[0].error_code is ErrorCode.kafka_storage_error:
                was_asked = True
                continue
            (made,) = answer.topics
            if was_asked and made.error_code is ErrorCode.topic_already_exists:
                return replace(made, error_code=ErrorCode.none)
            return made

    def leader(self, topic, partition, *, asking=None):
        """Return (leader id, leader epoch) according to node `asking` or a random node; (-1, -1) on failure."""
        node = self.rng.choice(list(self.members)) if asking is None else asking
        answer = self.ask(
            node,
            ApiKey.METADATA,
            9,
            topics=({"name": topic},),
            allow_auto_topic_creation=False,
            include_cluster_authorized_operations=False,
            include_topic_authorized_operations=False,
        )
        if answer is None or answer.topics[0].error_code is not ErrorCode.none:
            return -1, -1
        one = next(one for one in answer.topics[0].partitions if one.partition_index == partition)
        return one.leader_id, one.leader_epoch

    def drain(self, node, *, undo=False):
        """Drain or undrain a node, as the SEALOG_CLUSTER handler does."""
        registry = self.controller().node.controller.registry
        self.run_until(lambda: len(registry.all()) == len(self.names))
        assert registry.change(node, "undrain" if undo else "drain") is not None

    def fetch(self, node, topic, partition, offset, *, epoch=-1, rack_id="", committed=False):
        """Return the partition's part of a Fetch response, or None if no response arrives."""
        place = {
            "partition": partition,
            "current_leader_epoch": epoch,
            "fetch_offset": offset,
            "log_start_offset": -1,
            "partition_max_bytes": 1 << 20,
        }
        answer = self.ask(
            node,
            ApiKey.FETCH,
            11,
            replica_id=-1,
            max_wait=0,
            min_bytes=0,
            max_bytes=1 << 20,
            isolation_level=int(committed),
            session_id=0,
            session_epoch=-1,
            topics=({"topic": topic, "partitions": (place,)},),
            forgotten_topics_data=(),
            rack_id=rack_id,
        )
        return answer.responses[0].partitions[0] if answer is not None else None

    def preferred(self, node, topic, partition, rack):
        """Return the preferred read replica that `node` names for a consumer in `rack`, or -1."""
        return self.fetch(node, topic, partition, 0, rack_id=rack).preferred_read_replica

    def read(self, node, topic, partition, offset=0, **more):
        """Return (error code, values from `offset` on, high watermark) of a partition on one node."""
        values = []
        while True:
            one = self.fetch(node, topic, partition, offset + len(values), **more)
            if one is None:
                return None, values, -1
            if one.error_code is not ErrorCode.none:
                return one.error_code, values, -1
            found = values_in(one.records or b"", offset + len(values))
            if not found:
                return ErrorCode.none, values, one.high_watermark
            values += found

    def whole(self):
        """Wait until every range has one established leader, no move, and fully committed logs of equal length."""

        def same():
            members = list(self.members.values())
            if len({tuple(sorted(one.topics.ranges)) for one in members}) != 1:
                return False
            for group, record in members[0].topics.ranges.items():
                if record.target:
                    return False
                hosted = [
                    one.replica_manager.hosted.get(group) for one in members if one.node_id in record.replicas
                ]
                if any(one is None or one.replica is None for one in hosted):
                    return False
                if sum(one.range.leads and one.range.has_committed_in_term for one in hosted) != 1:
                    return False
                replicas = [one.replica for one in hosted]
                if len({(one.last_index, one.commit_index) for one in replicas}) != 1:
                    return False
                if replicas[0].last_index != replicas[0].commit_index:
                    return False
            return True

        self.run_until(same)


def shard_ranges(cluster):
    """Return the records of the current ranges of the coordinator shards, as the controller has them."""
    topics = cluster.controller().topics
    return [topics.ranges[group] for group in dict.fromkeys(topics.shard_groups)]


def led_shards(cluster):
    """Return how many coordinator shards each running node leads."""
    return {
        node: sum(map(one.shards.leads, range(one.view.shard_count))) for node, one in cluster.members.items()
    }


def topic_ranges(member):
    """Return a node's range records by Raft group, without those of the coordinator shards."""
    return {group: one for group, one in member.topics.ranges.items() if not one.holds_shards}


def topic_replicas(member):
    """Return a node's replicas by Raft group, without those of the coordinator shards."""
    return {group: one for group, one in member.replica_manager.hosted.items() if not one.record.holds_shards}


def topic_leaderships(member):
    """Return the replicas that a node leads, without those of the coordinator shards."""
    return [one for one in member.replica_manager.led() if not one.record.holds_shards]


def headers_and_values(records):
    """Return (header, [(offset, value), ...]) for each batch."""
    found = []
    data = memoryview(bytes(records))
    while len(data) >= BATCH_HEADER_SIZE:
        header = parse_header(data)
        records = iterate_records(data[: header.size_bytes])
        found.append((header, [(record.offset, bytes(record.value)) for record in records]))
        data = data[header.size_bytes :]
    return found


def values_in(records, offset):
    """Return the values in fetched batches, starting at `offset`."""
    return [value for _, batch in headers_and_values(records) for at, value in batch if at >= offset]


REACHED = {
    "add": NodeState.UP,
    "remove": NodeState.REMOVED,
    "drain": NodeState.DRAINING,
    "undrain": NodeState.UP,
}


class Operator:
    """Adds, removes, drains and undrains nodes in the requested order, retrying each change until it is done.

    The peer address of node N is `peer-N:1`.
    """

    def __init__(self, cluster):
        self.cluster = cluster
        self.wanted = []

    def wants(self, event, node):
        self.wanted.append((event, node))

    def step(self):
        controllers = [one.node.controller for one in self.cluster.members.values() if one.node.controller]
        if not self.wanted or not controllers:
            return
        event, node = self.wanted[0]
        registry = max(controllers, key=lambda one: one.term).registry
        states = {number: one.node_state for number, one in registry.all().items()}
        if states.get(node) is REACHED[event]:
            if event != "remove" or node in self.cluster.removed or node not in self.cluster.members:
                self.wanted.pop(0)
            return
        with contextlib.suppress(KafkaError, OSError, MetaStoreError):
            registry.change(node, event, **({"peer": f"peer-{node}:1"} if event == "add" else {}))

    def finish(self, max_ms=180_000):
        def done():
            self.step()
            return not self.wanted

        self.cluster.run_until(done, max_ms=max_ms)


class Writer:
    """An idempotent producer for one partition that sends one batch at a time to the current leader."""

    largest = 4000
    """Upper bound on the random padding of a value, in bytes."""
    pack = staticmethod(batch)

    def __init__(self, cluster, topic, partition):
        self.cluster = cluster
        self.topic = topic
        self.partition = partition
        self.producer_id = -1
        self.sequence = self.count = 0
        self.waiting: list[bytes] | None = None
        self.acked: dict[bytes, int] = {}
        self.repeats = 0

    def step(self):
        """Make one attempt to write, and return whether it was acknowledged."""
        cluster = self.cluster
        if self.producer_id < 0:
            answer = cluster.ask(
                cluster.rng.choice(list(cluster.members)),
                ApiKey.INIT_PRODUCER_ID,
                4,
                transactional_id=None,
                transaction_timeout=-1,
                producer_id=-1,
                producer_epoch=-1,
            )
            if answer is not None and answer.error_code is ErrorCode.none:
                self.producer_id = answer.producer_id
            return False
        leader, _ = cluster.leader(self.topic, self.partition)
        if leader not in cluster.members:
            cluster.advance(20)
            return False
        if self.waiting is None:
            count = cluster.rng.randint(1, 3)
            self.waiting = [
                f"{self.topic}-{self.partition}-{self.count + n}".encode()
                + b"." * cluster.rng.randrange(self.largest)
                for n in range(count)
            ]
            self.count += count
        else:
            self.repeats += 1
        data = self.pack(
            *self.waiting,
            producer_id=self.producer_id,
            epoch=0,
            sequence=self.sequence,
            timestamp=int(cluster.scheduler.now_ms()),
        )
        answer = cluster.ask(
            leader,
            ApiKey.PRODUCE,
            9,
            transactional_id=None,
            acks=-1,
            timeout=1000,
            topic_data=(
                {
                    "name": self.topic,
                    "partition_data": ({"index": self.partition, "records": data},),
                },
            ),
        )
        if answer is None:
            return False
        result = answer.responses[0].partition_responses[0]
        if result.error_code is ErrorCode.none:
            self.acked |= {value: result.base_offset + n for n, value in enumerate(self.waiting)}
            self.sequence += len(self.waiting)
            self.waiting = None
            return True
        assert result.error_code in (
            ErrorCode.not_leader_or_follower,
            ErrorCode.unknown_topic_or_partition,
            ErrorCode.kafka_storage_error,
            ErrorCode.not_enough_replicas,
        ), result
        return False


def write_more(writers, count):
    """Retry until each writer has at least `count` more acknowledged records."""
    for writer in writers:
        goal = len(writer.acked) + count
        while len(writer.acked) < goal:
            writer.step()
