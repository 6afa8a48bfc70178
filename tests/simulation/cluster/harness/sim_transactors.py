"""Transactional producers for the simulated cluster, and checks of what consumers see."""

from __future__ import annotations

from collections import Counter

from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.topics import AbsentRange
from tests.simulation.cluster.harness.sim_ranges import WAIT_MS, SimRanges, headers_and_values
from tests.support.sim.node import batch
from tests.support.sim.routing import coordinator_key, shard_settings
from wire.admin import multi_producer as messages
from wire.admin import private_api
from wire.apis import ApiKey
from wire.errors import ErrorCode
from wire.records.batch import CONTROL_BIT

PARTITIONS = [0, 1, 2, 3, 4, 5]
GO_ON = (
    ErrorCode.transaction_abortable,
    ErrorCode.invalid_txn_state,
    ErrorCode.producer_fenced,
    ErrorCode.invalid_producer_epoch,
    ErrorCode.invalid_producer_id_mapping,
    ErrorCode.out_of_order_sequence_number,
)
"""Errors after which a client aborts or calls InitProducerId again."""
ABORT_AFTER = (ErrorCode.transaction_abortable, ErrorCode.invalid_producer_id_mapping)
"""Produce versions without the first error code return the second instead (`broker.api.data.produce_errors`)."""
ELSEWHERE = (ErrorCode.not_coordinator, ErrorCode.coordinator_load_in_progress)
RETRY_MS = 20
STALL_MS = 1200
SPARE_SEEDS = range(10_000, 10_006)
AGAIN = (
    ErrorCode.not_leader_or_follower,
    ErrorCode.unknown_topic_or_partition,
    ErrorCode.not_enough_replicas,
    ErrorCode.kafka_storage_error,
    ErrorCode.coordinator_not_available,
    ErrorCode.coordinator_load_in_progress,
    ErrorCode.concurrent_transactions,
    ErrorCode.not_coordinator,
)


class GivenUp(Exception):
    """The producer abandons the current transaction."""


class Transactor:
    """A producer with one transactional id.

    With `protocol` 1 it adds partitions before it writes to them. With 2 the write adds them (KIP-890).
    `committed`, `aborted` and `unknown` hold each transaction's values by partition, according to the known
    outcome.
    """

    pack = staticmethod(batch)

    def __init__(self, cluster, name, topic, partitions, protocol, timeout_ms=60_000, replaced=0.0):
        self.cluster = cluster
        self.name = name
        self.topic = topic
        self.partitions = partitions
        self.protocol = protocol
        self.timeout_ms = timeout_ms
        self.replaced = replaced
        """Probability that a new producer instance takes over before a transaction ends."""
        self.producer_id = self.epoch = -1
        self.sequences: dict[int, int] = {}
        self.count = 0
        self.at_the_end = lambda: None
        """Called before each EndTxn request."""
        self.committed: list[dict[int, list[bytes]]] = []
        self.aborted: list[dict[int, list[bytes]]] = []
        self.unknown: list[dict[int, list[bytes]]] = []
        self.ends: dict[ErrorCode, int] = {}

    def any_node(self):
        return self.cluster.rng.choice(list(self.cluster.members))

    def ask(self, key, version, /, node=None, **fields):
        """Send a request to `node`, or else to the coordinator that some node names for it."""
        if node is None:
            node = self.cluster.coordinator(coordinator_key(key, fields) or self.name)
        return self.cluster.ask(node, key, version, **fields)

    def _until(self, attempt, tries=600):
        """Retry `attempt` until it succeeds. It returns an error code, or None if no response arrived."""
        for _ in range(tries):
            yield
            code = attempt()
            if code is ErrorCode.none:
                return
            if code in GO_ON:
                self.ends[code] = self.ends.get(code, 0) + 1
                raise GivenUp(code)
            assert code is None or code in AGAIN, code
            self.cluster.advance(RETRY_MS)
        raise AssertionError(f"{self.name}: no end")

    def begin(self):
        def attempt():
            answer = self.ask(
                ApiKey.INIT_PRODUCER_ID,
                4,
                transactional_id=self.name,
                transaction_timeout=self.timeout_ms,
                producer_id=-1,
                producer_epoch=-1,
            )
            if answer is not None and answer.error_code is ErrorCode.none:
                self.producer_id, self.epoch = answer.producer_id, answer.producer_epoch
                self.sequences = {}
            return answer.error_code if answer is not None else None

        yield from self._until(attempt)

    def add(self, partitions):
        def attempt():
            answer = self.ask(
                ApiKey.ADD_PARTITIONS_TO_TXN,
                3,
                v3_and_below_transactional_id=self.name,
                v3_and_below_producer_id=self.producer_id,
                v3_and_below_producer_epoch=self.epoch,
                v3_and_below_topics=({"name": self.topic, "partitions": tuple(partitions)},),
            )
            if answer is None:
                return None
            codes = {
                one.partition_error_code
                for topic in answer.results_by_topic_v3_and_below
                for one in topic.results_by_partition
            }
            return next(iter(codes - {ErrorCode.none}), ErrorCode.none)

        yield from self._until(attempt)

    def produce(self, partition, values, *, node=None, sequence=None):
        """Send one Produce request. Return its error code, or None if no response arrives."""
        if node is None:
            node, _ = self.cluster.leader(self.topic, partition)
            if node not in self.cluster.members:
                return None
        if sequence is None:
            sequence = self.take(partition, values)
        version, fields = self.to_write(partition, values, sequence)
        answer = self.ask(ApiKey.PRODUCE, version, node=node, **fields)
        return answer.responses[0].partition_responses[0].error_code if answer is not None else None

    def to_write(self, partition, values, sequence):
        """Return the version and fields of a Produce request."""
        data = self.pack(
            *values, producer_id=self.producer_id, epoch=self.epoch, sequence=sequence, transactional=True
        )
        place = {"name": self.topic, "partition_data": ({"index": partition, "records": data},)}
        return 12 if self.protocol == 2 else 9, {
            "transactional_id": self.name,
            "acks": -1,
            "timeout": 1000,
            "topic_data": (place,),
        }

    def take(self, partition, values):
        """Reserve sequence numbers for `values` and return the first. They stay used even if the write fails."""
        sequence = self.sequences.get(partition, 0)
        self.sequences[partition] = sequence + len(values)
        return sequence

    def write(self, partition, values):
        sequence = self.take(partition, values)
        yield from self._until(lambda: self.produce(partition, values, sequence=sequence))

    def ask_group(self, request):
        """Send a multi-producer transaction request, retrying until a response arrives, and return the response."""
        cluster = self.cluster
        for _ in range(400):
            client = cluster.client(cluster.coordinator(request.sink))
            client._asked.append((ApiKey.SEALOG_MULTI_PRODUCER, 0, 1))
            client.session.received(
                private_api.encode_request(ApiKey.SEALOG_MULTI_PRODUCER, 1, "sim", request)
            )
            ended = []
            cluster.scheduler.call_later(WAIT_MS, ended.append, None)
            cluster.run_until(lambda client=client, ended=ended: client.answers or client.closed or ended)
            if client.answers and client.answers[1].error not in ELSEWHERE:
                return client.answers[1]
            client.session.lost()
            # Back off, or connections that close at once would use up all retries in the same instant.
            cluster.run_until(lambda ended=ended: ended)
        raise AssertionError("no answer")

    def vote(self, sink, batch, attempt, wrote):
        """Enlist in an attempt of a multi-producer transaction, write, and vote to commit. Return the `Member`."""
        if self.producer_id < 0:
            list(self.begin())
        me = messages.Member(self.name, self.producer_id, self.epoch)
        enlisted = self.ask_group(
            messages.Enlist(
                sink=sink, batch=batch, attempt=attempt, generation=1, timeout_ms=60_000, member=me
            )
        )
        assert enlisted.error == 0, enlisted
        if self.protocol == 1:
            list(self.add(wrote))
        for partition, values in wrote.items():
            list(self.write(partition, values))
        list(self.end(True))
        return me

    def end(self, commit):
        def attempt():
            self.at_the_end()
            answer = self.ask(
                ApiKey.END_TXN,
                5 if self.protocol == 2 else 3,
                transactional_id=self.name,
                producer_id=self.producer_id,
                producer_epoch=self.epoch,
                committed=commit,
            )
            if answer is None:
                return None
            if answer.error_code is ErrorCode.none and self.protocol == 2:
                self.producer_id, self.epoch = answer.producer_id, answer.producer_epoch
                self.sequences = {}
            return answer.error_code

        yield from self._until(attempt)

    def leave(self, why):
        """Abort the transaction, with EndTxn if the protocol allows it after error `why`, or with InitProducerId."""
        if self.protocol == 1 and why in ABORT_AFTER and self.cluster.rng.random() < 0.7:
            try:
                yield from self.end(False)
            except GivenUp:
                pass
            else:
                return
        yield from self.begin()

    def steps(self, commit=None):
        """Run one transaction on random partitions, yielding before each request so that producers interleave."""
        rng = self.cluster.rng
        if commit is None:
            commit = rng.random() < 0.7
        if self.producer_id < 0:
            yield from self.begin()
        wrote: dict[int, list[bytes]] = {}
        places = rng.sample(self.partitions, rng.randint(1, len(self.partitions)))
        try:
            if self.protocol == 1:
                yield from self.add(places)
            for partition in places * rng.randint(1, 2):
                values = [f"{self.name}-{self.count}-{n}".encode() for n in range(rng.randint(1, 3))]
                self.count += 1
                wrote.setdefault(partition, []).extend(values)
                yield from self.write(partition, values)
            if rng.random() < self.replaced:
                raise GivenUp("another instance takes its place")
        except GivenUp as error:
            self.aborted.append(wrote)
            yield from self.leave(error.args[0])
            return
        try:
            yield from self.end(commit)
        except GivenUp as error:
            # Other errors leave a commit's outcome unknown: an earlier attempt may have succeeded and lost its
            # response.
            yield from self.begin()
            refused = error.args[0] is ErrorCode.transaction_abortable
            (self.aborted if refused or not commit else self.unknown).append(wrote)
            return
        (self.committed if commit else self.aborted).append(wrote)

    def run(self, commit=None):
        for _ in self.steps(commit):
            pass


def read_committed(cluster, node, topic, partition):
    """Return (values, last stable offset, high watermark) of a partition on one node, or None on failure."""
    values, offset = [], 0
    while True:
        one = cluster.fetch(node, topic, partition, offset, committed=True)
        if one is None or one.error_code is not ErrorCode.none:
            return None
        found = headers_and_values(one.records or b"")
        if not found:
            return values, one.last_stable_offset, one.high_watermark
        for header, records in found:
            if not header.attributes & CONTROL_BIT:
                values += [value for at, value in records if at >= offset]
        offset = found[-1][0].last_offset + 1


def check(transactors, seen):
    """Check atomicity, order and uniqueness. `seen` maps each partition to its read_committed values."""
    for transactor in transactors:
        for wrote in transactor.committed:
            for partition, values in wrote.items():
                missing = [value for value in values if value not in seen[partition]]
                assert not missing, (
                    f"committed records are missing: {transactor.name}, {partition}, {missing}"
                )
                positions = [seen[partition].index(value) for value in values]
                assert positions == sorted(positions), (
                    f"records are out of order: {transactor.name}, {values}"
                )
        for wrote in transactor.aborted:
            for partition, values in wrote.items():
                visible = set(values) & set(seen[partition])
                assert not visible, f"aborted records are visible: {transactor.name}, {partition}, {visible}"
        for wrote in transactor.unknown:
            there = [value in seen[partition] for partition, values in wrote.items() for value in values]
            assert all(there) or not any(there), (
                f"a transaction is partly visible: {transactor.name}, {wrote}"
            )
    for values in seen.values():
        assert len(values) == len(set(values)), "a record is duplicated"


def all_seen(cluster, topic="t", partitions=PARTITIONS):
    """Return each partition's read_committed values from its leader, once no transaction is open there."""
    cluster.controller()
    cluster.whole()
    seen = {}

    def reached(node, partition):
        found = read_committed(cluster, node, topic, partition)
        if found is None:
            return False
        values, stable, high_watermark = found
        if stable != high_watermark:
            return False
        assert seen.setdefault(partition, values) == values, f"node {node} serves different records"
        return True

    for partition in partitions:
        for _ in range(400):
            leader = cluster.leader(topic, partition)[0]
            if leader in cluster.members and reached(leader, partition):
                break
            cluster.advance(50)
        else:
            raise AssertionError(f"{topic}-{partition}: read_committed consumers do not reach the end")
    return seen


def check_replicas(cluster, seen, topic="t"):
    """Check that every replica serves the values in `seen` once it has caught up."""

    def shown(member, partition):
        place = member.topics.get(topic).partitions[partition]
        if place.last_stable_offset != place.high_watermark:
            return None
        values, offset = [], 0
        while offset < place.high_watermark:
            found = place.fetch(offset, read_committed=True, max_bytes=1 << 20, at_least_one=True)
            for data in found.records:
                for header, records in headers_and_values(data):
                    if not header.attributes & CONTROL_BIT:
                        values += [value for at, value in records if at >= offset]
            offset = found.next_offset
        return values

    def on_the_move():
        return any(one.target for member in cluster.members.values() for one in member.topics.ranges.values())

    cluster.run_until(lambda: not on_the_move())
    for member in cluster.members.values():
        for partition, values in seen.items():
            if not all(has_never_moved(one, topic, partition) for one in cluster.members.values()):
                check_where_it_is(
                    cluster, member, topic, partition, lambda m=member, p=partition: shown(m, p), values
                )
                continue
            if isinstance(member.topics.get(topic).partitions[partition].log, AbsentRange):
                continue
            cluster.run_until(lambda m=member, p=partition: shown(m, p) is not None)
            assert shown(member, partition) == values, f"node {member.node_id}, {topic}-{partition}"


def has_never_moved(member, topic, partition):
    """Return whether, according to `member`, the partition's range still has its original replicas."""
    return not member.topics.ranges[member.topics.get(topic).group_of(partition)].step


def check_where_it_is(cluster, member, topic, partition, shown, values):
    """Wait until `member` serves `values` or is no longer meant to hold a replica of the range."""

    def is_so():
        newest = max(cluster.members.values(), key=lambda one: one.metadata.replicated.applied_lsn)
        record = newest.topics.ranges[newest.topics.get(topic).group_of(partition)]
        return member.node_id not in record.goal or shown() == values

    cluster.run_until(is_so)


def headers(cluster):
    """Return the keys of all transaction records. While a shard does not serve, the list is not empty either."""
    shards = cluster.serving_shards()
    if shards is None:
        return ["(a shard does not serve)"]
    return sorted({key for shard in shards for key in shard.coordinator.table.by_key})


def take_turns(rng, transactors, transactions):
    """Interleave the producers at random until `transactions` have ended. Return their unfinished generators."""
    under_way = {transactor: transactor.steps() for transactor in transactors}
    done = 0
    while done < transactions:
        transactor = rng.choice(transactors)
        if next(under_way[transactor], "over") == "over":
            under_way[transactor] = transactor.steps()
            done += 1
    return under_way


def led_elsewhere(cluster):
    """Return the controller's id, a partition that another node leads, and that node's id."""
    controller = cluster.controller().node_id
    place = next(p for p in PARTITIONS if cluster.leader("t", p)[0] != controller)
    return controller, place, cluster.leader("t", place)[0]


def coordinated_elsewhere(cluster, name):
    """Return the coordinator of a transactional id, a partition that another node leads, and that node's id."""
    coordinator = cluster.coordinator_of(name).node_id
    place = next(p for p in PARTITIONS if cluster.leader("t", p)[0] != coordinator)
    return coordinator, place, cluster.leader("t", place)[0]


def add_up(run, seeds, **more_than):
    """Return the sum of the counts of `run(seed)` over `seeds`. A failure names its seed.

    Each count in `more_than` must exceed its value, which shows that the runs reach the case under test. Any change
    of timing can take a seed's luck away, so `SPARE_SEEDS` are run until they do.
    """
    counts = Counter()

    def add(seed):
        try:
            counts.update(run(seed))
        except Exception as error:
            raise AssertionError(f"seed {seed}") from error

    for seed in seeds:
        add(seed)
    spare = iter(SPARE_SEEDS)
    while missing := [what for what, limit in more_than.items() if counts[what] <= limit]:
        seed = next(spare, None)
        assert seed is not None, f"too few of {missing} in {counts}"
        add(seed)
    return counts


def four_of_both_protocols(cluster):
    return [
        Transactor(cluster, f"x{n}", "t", PARTITIONS, 1 + n % 2, cluster.rng.choice((2000, 60_000)), 0.1)
        for n in range(4)
    ]


def live_through_faults(
    seed,
    transactions=40,
    beside=lambda cluster: lambda: None,
    transactors=four_of_both_protocols,
    judged=lambda transactors: None,
    **world,
):
    """Run transactions under random faults, then check the log against the outcomes that producers received.

    `beside(cluster)` starts extra activity and returns its stop function. `world` is passed to `SimRanges`.
    Returns the number of transactions by outcome.
    """
    cluster = SimRanges(seed, transaction_two_phase_commit=True, **shard_settings(seed) | world)
    rng = cluster.rng
    cluster.create_topic("t", 6)
    end_beside = beside(cluster)
    transactors = transactors(cluster)
    pace = rng.uniform(2.5, 3.7)
    faults_go_on = True

    progress = 0, cluster.scheduler.now_ms()

    def fault():
        nonlocal progress
        if not faults_go_on:
            return
        writes, now_ms = sum(one.count for one in transactors), cluster.scheduler.now_ms()
        if writes != progress[0]:
            progress = writes, now_ms
        elif now_ms - progress[1] > STALL_MS:
            # Faults that come faster than elections would only burn CPU.
            progress = writes, now_ms + STALL_MS
            cluster.heal()
            cluster.scheduler.call_later(STALL_MS, fault)
            return
        what = rng.random()
        if what < 0.4 and len(cluster.members) == len(cluster.names):
            cluster.cut_power(rng.choice(cluster.names))
        elif what < 0.6:
            cluster.isolate(rng.choice(cluster.names))
        elif what < 0.7:
            cluster.loss = 0.1
        elif what < 0.8:
            # The target of a transfer may be down, in which case the leader must resume.
            groups = [METADATA_GROUP]
            if rng.random() < 0.7:
                groups += next(iter(cluster.members.values())).topics.ranges
            for group in groups:
                for member in cluster.members.values():
                    member.leaderships.transfer_leadership(group, rng.choice(cluster.names))
        else:
            cluster.heal()
        cluster.scheduler.call_later(int(10 ** rng.uniform(1, pace)), fault)

    def cut_power():
        if faults_go_on and len(cluster.members) == len(cluster.names):
            cluster.cut_power(rng.choice(cluster.names))

    def at_the_end():
        if rng.random() < 0.15:
            cluster.scheduler.call_later(rng.choice((1, 2, 3, 4, 6)), cut_power)

    for transactor in transactors:
        transactor.at_the_end = at_the_end
    cluster.scheduler.call_later(200, fault)
    under_way = take_turns(rng, transactors, transactions)
    faults_go_on = False
    cluster.heal()
    for steps in under_way.values():
        for _ in steps:
            pass
    end_beside()
    for transactor in transactors:
        transactor.run(True)
    judged(transactors)
    judge(cluster, transactors)
    return counted(transactors)


def counted(transactors):
    return {
        what: sum(len(getattr(one, what)) for one in transactors)
        for what in ("committed", "aborted", "unknown")
    }


def judge(cluster, transactors):
    """Check what consumers see, before and after a power cut of all nodes."""
    seen = all_seen(cluster)
    check(transactors, seen)
    check_replicas(cluster, seen)
    cluster.run_until(lambda: not headers(cluster))
    assert all_seen(cluster) == seen
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    assert all_seen(cluster) == seen
    check_replicas(cluster, seen)


def live_through_single_failures(seed, transactions=40):
    """Transfer leaderships, and stop or cut the power of one node at a time. No producer may see an error.

    Returns the counts of outcomes, leaderships and power cuts.
    """
    cluster = SimRanges(seed, **shard_settings(seed))
    rng = cluster.rng
    cluster.create_topic("t", 6)
    transactors = [Transactor(cluster, f"x{n}", "t", PARTITIONS, 1 + n % 2) for n in range(4)]
    pace = rng.uniform(2.0, 3.2)
    running = True
    groups = list(next(iter(cluster.members.values())).topics.ranges)
    terms = {}
    power_cuts = []

    def has_recovered():
        replicas = [group for member in cluster.members.values() for group in member.host.groups.values()]
        is_complete = len(replicas) == 3 * (len(groups) + 1) and not cluster.stopping
        return is_complete and not any(group.raft.outbox.hard_state.suspect for group in replicas)

    def leaderships():
        return {
            (number, group.raft.term): member.node_id
            for member in cluster.members.values()
            for number, group in member.host.groups.items()
            if group.raft.is_leader
        }

    def event():
        if not running:
            return
        terms.update(leaderships())
        what = rng.random()
        if what < 0.25:
            ask_for_handover(rng.choice(groups))
        elif what < 0.4:
            ask_for_handover(METADATA_GROUP)
        elif what < 0.5:
            for group in (*groups, METADATA_GROUP):
                ask_for_handover(group)
        elif has_recovered() and what < 0.6:
            cluster.stop(rng.choice(cluster.names))
        elif has_recovered():
            power_cuts.append(rng.choice(cluster.names))
            cluster.cut_power(power_cuts[-1])
        elif rng.random() < 0.5:
            cluster.start_stopped()
        cluster.scheduler.call_later(int(10 ** rng.uniform(0.3, pace)), event)

    def ask_for_handover(group):
        for member in list(cluster.members.values()):
            member.leaderships.transfer_leadership(group, rng.choice(list(cluster.members)))

    cluster.scheduler.call_later(200, event)
    under_way = take_turns(rng, transactors, transactions)
    running = False
    cluster.run_until(lambda: not cluster.stopping)
    cluster.start_stopped()
    for steps in under_way.values():
        for _ in steps:
            pass
    for transactor in transactors:
        assert not transactor.ends, (transactor.name, transactor.ends)
    judge(cluster, transactors)
    return counted(transactors) | {"leaderships": len(terms), "power cuts": len(power_cuts)}
