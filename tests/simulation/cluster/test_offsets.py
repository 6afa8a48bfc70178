"""A transaction and the consumer group whose offsets it commits, on different shards and nodes.

See docs/design.md, "Offsets in transactions". No test needs a lucky seed, and each planted fault must fail one.
"""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from itertools import count
from unittest.mock import patch

import pytest

from broker.cli.offline.recover_command import warning
from broker.replicas.raft.metadata_group import METADATA_GROUP
from tests.simulation.cluster.harness.sim_ranges import (
    Operator,
    SimRanges,
    topic_ranges,
)
from tests.simulation.cluster.harness.sim_recovery import go_on_alone, lags, lose_all_but, recovery_of
from tests.simulation.cluster.harness.sim_transactors import (
    GivenUp,
    Transactor,
    all_seen,
    headers,
    read_committed,
)
from tests.simulation.cluster.mutants import offset_mutants
from tests.support.sim.groups import Member, committed
from tests.support.sim.world import nothing_is_lost
from txn import keys
from txn.messages import Committed, Joined, Prepare, Resolve
from txn.participant.participant import Participant
from wire.admin import multi_producer as messages
from wire.apis import ApiKey
from wire.errors import ErrorCode

OK = ErrorCode.none
DURABLE_MS = 600_000
RETRIED = (None, ErrorCode.not_coordinator, ErrorCode.coordinator_load_in_progress)

both_protocols = pytest.mark.parametrize("protocol", [1, 2], ids=["v1", "v2"])


class Scene:
    """A producer and a consumer group whose shards have different leaders. With six nodes they share no replica."""

    def __init__(self, protocol=2, *, nodes=3, seed=1, timeout_ms=60_000, name="x", **config):
        self.cluster = cluster = SimRanges(seed, nodes=nodes, **config)
        cluster.create_topic("t", 2, min(3, nodes))
        cluster.whole()
        self.producer = self.new_producer(name, protocol, timeout_ms)
        mine = self.replicas(name)
        self.group = next(
            group
            for group in map("g{}".format, count())
            if nodes == 1
            or (
                self.node_of(group) != self.node_of(name)
                and (nodes < 6 or mine.isdisjoint(self.replicas(group)))
            )
        )

    def new_producer(self, name, protocol=2, timeout_ms=60_000):
        producer = Transactor(self.cluster, name, "t", [0, 1], protocol, timeout_ms)
        list(producer.begin())
        return producer

    def node_of(self, key):
        return self.cluster.coordinator_of(key).node_id

    def replicas(self, key):
        return set(self.cluster.coordinator_of(key).topics.ranges[self.cluster.shard_group(key)].replicas)

    def reboot(self, nodes):
        for node in nodes:
            self.cluster.cut_power(node)
        self.cluster.heal()

    def until_answered(self, attempt):
        """Repeat `attempt`, which returns (error code or None, result), while the coordinator changes."""
        for _ in range(300):
            code, result = attempt()
            if code not in RETRIED:
                return code, result
            self.cluster.advance(20)
        raise AssertionError("no answer")

    def ask_group(self, key, version, /, node=None, **fields):
        node = self.cluster.coordinator(self.group) if node is None else node
        return self.cluster.ask(node, key, version, group_id=self.group, **fields)

    def send_once(self, offset, *, partition=0, producer=None, node=None):
        """Send TxnOffsetCommit. Return its error code, or None if no response arrives."""
        producer = producer or self.producer
        answer = self.ask_group(
            ApiKey.TXN_OFFSET_COMMIT,
            5 if producer.protocol == 2 else 3,
            node=node,
            **identity(producer),
            generation_id=-1,
            member_id="",
            topics=topics(partition, offset),
        )
        return answer and answer.topics[0].partitions[0].error_code

    def send(self, offset, *, partition=0, producer=None):
        """Commit an offset in the producer's transaction, and return the error code."""
        producer = producer or self.producer

        def add():
            answer = producer.ask(ApiKey.ADD_OFFSETS_TO_TXN, 3, **identity(producer), group_id=self.group)
            return answer and answer.error_code, None

        if producer.protocol == 1 and (code := self.until_answered(add)[0]) is not OK:
            return code
        return self.until_answered(
            lambda: (self.send_once(offset, partition=partition, producer=producer), None)
        )[0]

    def end(self, commit=True, producer=None):
        """Return whether EndTxn succeeded."""
        try:
            list((producer or self.producer).end(commit))
        except GivenUp:
            return False
        return True

    def commit_plainly(self, offset):
        def attempt():
            answer = self.ask_group(ApiKey.OFFSET_COMMIT, 8, topics=topics(0, offset))
            return answer and answer.topics[0].partitions[0].error_code, None

        assert self.until_answered(attempt)[0] is OK

    def fetch_once(self, *, partition=0, stable=False, node=None):
        wanted = ({"name": "t", "partition_indexes": (partition,)},)
        answer = self.ask_group(ApiKey.OFFSET_FETCH, 7, node=node, topics=wanted, require_stable=stable)
        if answer is None or answer.error_code is not OK:
            return answer and answer.error_code, None
        found = answer.topics[0].partitions[0]
        return found.error_code, found.committed_offset

    def fetch(self, **how):
        """Return the committed offset, -1, or the error code."""
        code, offset = self.until_answered(partial(self.fetch_once, **how))
        return offset if code is OK else code

    def write(self, value):
        if self.producer.protocol == 1:
            list(self.producer.add([0]))
        list(self.producer.write(0, [value]))

    def visible(self):
        def attempt():
            node, _ = self.cluster.leader("t", 0)
            if node not in self.cluster.members:
                return None, None
            found = read_committed(self.cluster, node, "t", 0)
            return (None, None) if found is None else (OK, found[0])

        return self.until_answered(attempt)[1]

    def wait_until_clean(self):
        """Wait until no shard has a record of any transaction."""

        def is_clean():
            shards = self.cluster.serving_shards()
            prefixes = keys.PENDING_OFFSETS, keys.VOTES
            return not headers(self.cluster) and not any(
                one.store.count(at) for one in shards for at in prefixes
            )

        self.cluster.run_until(is_clean, max_ms=20_000)


def identity(producer):
    return {
        "transactional_id": producer.name,
        "producer_id": producer.producer_id,
        "producer_epoch": producer.epoch,
    }


def topics(partition, offset):
    one = {"partition_index": partition, "committed_offset": offset, "committed_metadata": ""}
    return ({"name": "t", "partitions": (one,)},)


@contextmanager
def shards_miss(*kinds):
    """Lose these kinds of messages on their way to the shards of consumer groups."""
    receive = Participant.receive

    def lossy(self, message, reply):
        if message.to > 0 or not isinstance(message, kinds):
            receive(self, message, reply)

    with patch.object(Participant, "receive", lossy):
        yield


@both_protocols
@pytest.mark.parametrize("side", ["transaction", "group"])
@pytest.mark.parametrize("moment", ["open", "prepare lost", "committed"])
def test_transaction_with_offsets_survives_the_power_cut_of_either_coordinator(protocol, side, moment):
    scene = Scene(protocol)
    cut = partial(scene.cluster.cut_power, scene.node_of(scene.group if side == "group" else "x"))
    scene.write(b"a")
    assert scene.send(7) is OK
    assert scene.fetch(stable=True) is ErrorCode.unstable_offset_commit
    assert scene.fetch() == -1
    if moment == "prepare lost":
        with shards_miss(Prepare):
            version = 5 if protocol == 2 else 3
            scene.cluster.send(
                scene.node_of("x"), ApiKey.END_TXN, version, **identity(scene.producer), committed=True
            )
            scene.cluster.advance(30)
    if moment != "committed":
        cut()
    with shards_miss(Committed):
        assert scene.end()
    if moment == "committed":
        cut()
    assert scene.fetch(stable=True) == 7
    assert scene.visible() == [b"a"]
    scene.wait_until_clean()
    assert scene.fetch(stable=True) == 7


@both_protocols
def test_transaction_aborts_if_the_groups_shard_may_have_lost_its_offsets(protocol):
    scene = Scene(protocol, nodes=6)
    scene.commit_plainly(3)
    assert scene.send(7) is OK
    scene.reboot(scene.replicas(scene.group))
    assert not scene.end(), "the commit must be refused"
    assert scene.fetch(stable=True) == 3
    scene.wait_until_clean()


def test_offsets_are_released_if_the_transactions_shard_lost_it():
    scene = Scene(nodes=6)
    assert scene.send(7) is OK
    scene.reboot(scene.replicas("x"))
    scene.wait_until_clean()
    assert scene.fetch(stable=True) == -1
    assert not scene.end()


@both_protocols
def test_durable_transaction_keeps_its_offsets_when_all_nodes_lose_power(protocol):
    scene = Scene(protocol, timeout_ms=DURABLE_MS)
    # Unflushed offsets must not survive by chance.
    scene.cluster.crash_disk = partial(scene.cluster.crash_disk, keep="none")
    assert scene.send(7) is OK
    scene.reboot(scene.cluster.names)
    assert scene.send(8, partition=1) is OK
    scene.reboot(scene.cluster.names)
    assert scene.end()
    assert (scene.fetch(stable=True), scene.fetch(stable=True, partition=1)) == (7, 8)


def test_acknowledged_commit_keeps_its_offsets_when_all_nodes_lose_power():
    scene = Scene(nodes=6)
    assert scene.send(7) is OK
    assert scene.end()
    scene.reboot(scene.cluster.names)
    assert scene.fetch() == 7
    scene.wait_until_clean()


@both_protocols
@pytest.mark.parametrize("nodes", [1, 3])
def test_consume_transform_produce_takes_one_flush_per_transaction(protocol, nodes):
    """C4. Each whole transaction is measured, so a flush in an earlier step would count too.

    Its requests take up to ten round trips of 2 ms between nodes.
    """
    flush_ms = 40
    scene = Scene(protocol, nodes=nodes)
    cluster = scene.cluster
    cluster.link_delay_ms = lambda: 1
    took = []
    for number in range(20):
        if number == 1:  # the first transaction creates the shards
            for disk in cluster.disks.values():
                disk.flush_delay_ms = flush_ms
        started_ms = cluster.scheduler.monotonic_ms()
        scene.write(b"a")
        assert scene.send(number) is OK
        assert scene.end()
        took.append(cluster.scheduler.monotonic_ms() - started_ms)
    assert all(flush_ms <= one <= flush_ms + 20 for one in took[2:]), took


def test_open_transaction_keeps_its_offsets_while_the_shards_are_split_and_moved():
    scene = Scene(nodes=1)
    cluster, operator = scene.cluster, Operator(scene.cluster)
    scene.write(b"a")
    assert scene.send(7) is OK
    before = cluster.shard_group(scene.group)
    for node in (1, 2):
        cluster.come(node, [0])
        operator.wants("add", node)
    operator.finish()
    cluster.run_until(lambda: len(set(cluster.members[0].topics.shard_groups)) == 3)
    assert cluster.shard_group(scene.group) != before
    assert scene.fetch(stable=True) is ErrorCode.unstable_offset_commit
    assert scene.send(8, partition=1) is OK
    assert scene.end()
    assert (scene.fetch(), scene.fetch(partition=1), scene.visible()) == (7, 8, [b"a"])
    scene.wait_until_clean()


def test_member_that_is_removed_while_its_offsets_wait_for_the_join_is_fenced():
    """KIP-447."""
    scene = Scene()
    cluster, node = scene.cluster, scene.node_of(scene.group)
    member = Member(cluster.client(node), scene.group, "t").settle()
    client = cluster.client(node)
    who = {"group_id": scene.group, "generation_id": member.generation_id, "member_id": member.member_id}
    with shards_miss(Joined):
        number = client.send(
            ApiKey.TXN_OFFSET_COMMIT, 5, **identity(scene.producer), **who, topics=topics(0, 7)
        )
        cluster.advance(20)
        member.leave()
    cluster.run_until(lambda: number in client.answers)
    assert client.answers[number].topics[0].partitions[0].error_code is ErrorCode.unknown_member_id
    assert scene.end()
    assert scene.fetch(stable=True) == -1


def test_deposed_shard_acknowledges_no_offsets():
    scene = Scene()
    assert scene.send(7) is OK
    deposed = scene.node_of(scene.group)
    scene.cluster.isolate(deposed)
    assert scene.send_once(8, partition=1, node=deposed) is not OK
    scene.cluster.heal()
    assert scene.end()
    assert scene.fetch(stable=True) == 7


def test_commit_is_seen_before_its_outcome_arrives():
    scene = Scene()
    other = scene.new_producer("y")
    with shards_miss(Committed, Resolve):
        for offset, stable in ((7, False), (8, True)):
            assert scene.send(offset) is OK
            assert scene.end()
            assert scene.fetch(stable=stable) == offset
        assert scene.send(9) is OK
        assert scene.end()
        assert scene.send(10, producer=other) is OK
        assert scene.end(producer=other)
    scene.wait_until_clean()
    assert scene.fetch() == 10


def test_offset_fetch_fails_while_the_outcome_of_a_prepared_transaction_is_unknown():
    scene = Scene(nodes=6)
    scene.commit_plainly(3)
    with shards_miss(Committed, Resolve):
        assert scene.send(7) is OK
        assert scene.end()
        node, down = scene.node_of(scene.group), scene.replicas("x")
        scene.cluster.cut = {(one, other) for one in down for other in scene.replicas(scene.group)}
        assert scene.fetch_once(node=node)[0] in RETRIED
    scene.cluster.heal()
    assert scene.fetch() == 7


@pytest.mark.parametrize("failover", [False, True], ids=["same leader", "new leader"])
def test_late_outcome_does_not_overwrite_a_later_commit(failover):
    scene = Scene()
    with shards_miss(Committed, Resolve):
        assert scene.send(7) is OK
        assert scene.end()
        scene.commit_plainly(20)
        if failover:
            scene.cluster.cut_power(scene.node_of(scene.group))
    scene.wait_until_clean()
    assert scene.fetch() == 20


def test_recreated_topic_inherits_no_offsets_on_a_node_that_is_behind():
    scene = Scene()
    cluster = scene.cluster
    scene.commit_plainly(3)
    controller = cluster.controller().node_id
    behind = next(node for node in cluster.names if node != controller)
    cluster.move_coordinator(scene.group, behind)
    cluster.lost = lambda node, group, message: (
        group == METADATA_GROUP and behind in (message.source, message.target)
    )
    assert cluster.ask(controller, ApiKey.DELETE_TOPICS, 4, topic_names=("t",), timeout=1000) is not None
    assert scene.fetch_once(node=behind)[1] != 3
    cluster.lost = nothing_is_lost
    cluster.create_topic("t", 2)
    assert scene.fetch() == -1
    scene.reboot(cluster.names)
    assert scene.fetch() == -1


@pytest.mark.parametrize("after_ms", [0, 500])
def test_commit_for_a_recreated_topic_is_kept_by_a_node_that_has_missed_the_deletion(after_ms):
    scene = Scene()
    cluster = scene.cluster
    controller = cluster.controller().node_id
    behind = next(node for node in cluster.names if node != controller)
    cluster.move_coordinator(scene.group, behind)
    cluster.lost = lambda node, group, message: (
        group == METADATA_GROUP and behind in (message.source, message.target)
    )
    old_id = cluster.controller().topics.get("t").id
    assert cluster.ask(controller, ApiKey.DELETE_TOPICS, 4, topic_names=("t",), timeout=1000) is not None
    topic = {"name": "t", "num_partitions": 2, "replication_factor": 1}
    cluster.send(controller, ApiKey.CREATE_TOPICS, 7, topics=[topic], timeout=0)
    cluster.run_until(lambda: cluster.members[controller].topics.get("t") is not None)
    cluster.advance(after_ms)
    assert cluster.controller().topics.get("t").id != old_id == cluster.members[behind].topics.get("t").id
    client = cluster.client(behind)
    request = client.send(ApiKey.OFFSET_COMMIT, 8, group_id=scene.group, topics=topics(0, 3))
    cluster.advance(500)
    cluster.lost = nothing_is_lost
    cluster.run_until(lambda: request in client.answers)
    assert client.answers[request].topics[0].partitions[0].error_code is OK
    assert scene.fetch() == 3


def test_offsets_of_a_deleted_topic_are_removed_from_the_store():
    cluster = SimRanges(1, offsets_retention_check_interval_ms=2_000)
    cluster.create_topic("t", 1)
    shard = cluster.shard_of("g")
    node = cluster.coordinator_of("g").node_id
    cluster.ask(node, ApiKey.OFFSET_COMMIT, 8, group_id="g", topics=topics(0, 3))
    assert shard.store.count(keys.GROUPS) == 1
    cluster.ask(node, ApiKey.DELETE_TOPICS, 4, topic_names=("t",), timeout=1000)
    cluster.run_until(lambda: not cluster.shard_of("g").store.count(keys.GROUPS), max_ms=5_000)


def test_offset_that_commits_after_its_topic_was_recreated_is_invisible_and_removed():
    scene = Scene(offsets_retention_check_interval_ms=5_000)
    cluster = scene.cluster
    assert scene.send(3) is OK
    cluster.ask(cluster.controller().node_id, ApiKey.DELETE_TOPICS, 4, topic_names=("t",), timeout=1000)
    cluster.create_topic("t", 2)
    assert scene.end()
    scene.wait_until_clean()
    assert cluster.shard_of(scene.group).store.count(keys.GROUPS) == 1
    assert scene.fetch() == -1
    assert not scene.ask_group(ApiKey.OFFSET_FETCH, 7, topics=None, require_stable=True).topics
    assert not cluster.ask(scene.node_of(scene.group), ApiKey.LIST_GROUPS, 3).groups
    cluster.run_until(lambda: not cluster.shard_of(scene.group).store.count(keys.GROUPS), max_ms=6_000)


def test_unsafe_recovery_keeps_an_offset_beyond_the_log_end_and_consumers_can_detect_that():
    """As after an unclean leader election in Kafka (KIP-320)."""
    scene = Scene()
    cluster = scene.cluster
    leader, epoch = cluster.leader("t", 0)
    left = (leader + 1) % 3
    scene.write(b"kept")
    assert scene.end()
    cluster.whole()
    lags(cluster, left, set(topic_ranges(cluster.members[left])))
    scene.write(b"lost")
    assert scene.end()
    scene.commit_plainly(2)
    cluster.advance(500)
    cluster.lost = nothing_is_lost
    go_on_alone(cluster, left)
    assert scene.fetch() == 2
    assert scene.visible() == [b"kept"]
    assert cluster.fetch(left, "t", 0, 2).error_code is ErrorCode.offset_out_of_range
    wanted = {"partition": 0, "current_leader_epoch": -1, "leader_epoch": epoch}
    answer = cluster.ask(
        left,
        ApiKey.OFFSET_FOR_LEADER_EPOCH,
        3,
        replica_id=-1,
        topics=({"topic": "t", "partitions": (wanted,)},),
    )
    assert answer.topics[0].partitions[0].end_offset == 1


@pytest.mark.parametrize("is_lost", [True, False])
def test_unsafe_recovery_names_a_group_whose_offsets_outlive_their_output(is_lost):
    scene = Scene()
    cluster = scene.cluster
    left = (cluster.leader("t", 0)[0] + 1) % 3
    if is_lost:
        lags(cluster, left, set(topic_ranges(cluster.members[left])))
    scene.write(b"output")
    assert scene.send(5) is OK
    assert scene.end()
    cluster.advance(500)
    lose_all_but(cluster, left)
    cluster.lost = nothing_is_lost
    report = "\n".join(warning(recovery_of(cluster, left), replace_lost=False))
    go_on_alone(cluster, left)
    assert (scene.fetch(), scene.visible()) == (5, [] if is_lost else [b"output"])
    assert (f"before they run again: {scene.group}" in report) is is_lost, report


@pytest.mark.parametrize("cut", ["sink", "group", "all"])
@pytest.mark.parametrize("after_ms", [8, 20, 35, 50])
def test_offsets_of_a_sink_commit_with_its_batch(cut, after_ms):
    """The Commit request is interrupted at several steps. Its records and offsets appear together, also on a retry."""
    scene = Scene(name="s#0")
    cluster = scene.cluster
    member = scene.producer.vote("s", 1, "a", {0: [b"a"]})
    offsets = (messages.Offset(scene.group, "t", 0, 7),)
    commit = messages.Commit(sink="s", batch=1, attempt="a", members=(member,), offsets=offsets)
    nodes = {"sink": [scene.node_of("s")], "group": [scene.node_of(scene.group)], "all": cluster.names}[cut]
    cluster.client(scene.node_of("s")).send_private(ApiKey.SEALOG_MULTI_PRODUCER, commit)
    cluster.advance(after_ms)
    scene.reboot(nodes)
    if scene.visible():
        assert scene.fetch() == 7
    if scene.fetch() == 7:
        assert scene.visible() == [b"a"]
    code, done = scene.until_answered(lambda: retry_commit(scene, commit))
    assert (code, done.members) == (OK, 1)
    assert (scene.fetch(stable=True), scene.visible()) == (7, [b"a"])
    scene.wait_until_clean()


def test_offsets_of_a_sink_for_a_new_topic_are_kept_by_a_node_that_has_missed_its_creation():
    scene = Scene(name="s#0", offsets_retention_check_interval_ms=200)
    cluster = scene.cluster
    controller = cluster.controller().node_id
    behind = next(node for node in cluster.names if node != controller)
    cluster.move_coordinator("s", controller)
    cluster.move_coordinator(scene.group, behind)
    cluster.lost = lambda node, group, message: (
        group == METADATA_GROUP and behind in (message.source, message.target)
    )
    topic = {"name": "u", "num_partitions": 1, "replication_factor": 1}
    cluster.send(controller, ApiKey.CREATE_TOPICS, 7, topics=[topic], timeout=0)
    cluster.run_until(lambda: cluster.members[controller].topics.get("u") is not None)
    commit = messages.Commit(
        sink="s", batch=1, attempt="a", members=(), offsets=(messages.Offset(scene.group, "u", 0, 7),)
    )
    cluster.client(controller).send_private(ApiKey.SEALOG_MULTI_PRODUCER, commit)
    cluster.advance(1_000)
    assert cluster.members[behind].topics.get("u") is None
    cluster.lost = nothing_is_lost
    assert scene.until_answered(lambda: retry_commit(scene, commit))[0] is OK
    assert committed(cluster.client(scene.node_of(scene.group)), scene.group) == {("u", 0): 7}


def retry_commit(scene, commit):
    done = scene.producer.ask_group(commit)
    return None if done.error_code is ErrorCode.coordinator_not_available else done.error_code, done


@pytest.mark.parametrize("seed", range(4))
def test_records_and_offsets_agree_under_random_failures(seed):
    """Consume-transform-produce: each input offset is written once, however often its transaction is retried."""
    scene = Scene(1 + seed % 2, seed=seed)
    cluster, rng = scene.cluster, scene.cluster.rng

    def fail():
        cluster.heal()
        for node in rng.sample(cluster.names, rng.choice((1, 1, 1, 3))):
            cluster.cut_power(node)
        if cluster.members:
            cluster.scheduler.call_later(300, cluster.heal)
        else:
            cluster.heal()

    position = 0
    while position < 8:
        if rng.random() < 0.5:
            cluster.scheduler.call_later(rng.uniform(0, 40), fail)
        try:
            scene.write(b"%d" % position)
            is_committed = scene.send(position + 1) is OK and scene.end()
        except GivenUp:
            is_committed = False
        if is_committed:
            position += 1
            assert scene.fetch() == position
        else:
            list(scene.producer.begin())
            position = max(0, scene.until_answered(partial(stable_offset, scene))[1])
    cluster.heal()
    scene.wait_until_clean()
    assert all_seen(cluster, partitions=[0])[0] == [b"%d" % number for number in range(8)]


def stable_offset(scene):
    code, offset = scene.fetch_once(stable=True)
    return None if code is ErrorCode.unstable_offset_commit else code, offset


DETECTED_BY = {
    offset_mutants.hides_its_loss: partial(
        test_transaction_aborts_if_the_groups_shard_may_have_lost_its_offsets, 2
    ),
    offset_mutants.votes_from_memory: test_acknowledged_commit_keeps_its_offsets_when_all_nodes_lose_power,
    offset_mutants.acknowledges_offsets_at_once: partial(
        test_durable_transaction_keeps_its_offsets_when_all_nodes_lose_power, 2
    ),
    offset_mutants.never_asks_for_outcomes: test_commit_is_seen_before_its_outcome_arrives,
    offset_mutants.applies_offsets_in_the_order_of_outcomes: partial(
        test_late_outcome_does_not_overwrite_a_later_commit, False
    ),
    offset_mutants.trusts_its_own_topics: test_recreated_topic_inherits_no_offsets_on_a_node_that_is_behind,
}


@pytest.mark.parametrize("mutant", DETECTED_BY, ids=lambda mutant: mutant.__name__)
def test_planted_fault_is_detected(mutant):
    with mutant(), pytest.raises(AssertionError):
        DETECTED_BY[mutant]()
