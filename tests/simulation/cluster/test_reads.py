"""A read at the current leader reflects all that finished before it. See docs/design.md, "Reads"."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from broker.peers.membership import CommitIndexRequest
from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.transactions.read_barrier import FETCH_WAIT_MS, LIST_OFFSETS_WAIT_MS
from raftish.core.messages import AppendRequest
from tests.simulation.actors.actor import fetch_fields
from tests.simulation.cluster.harness.sim_ranges import SimRanges, values_in
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    Transactor,
    coordinated_elsewhere,
    headers,
)
from tests.simulation.cluster.mutants import txn_mutants
from tests.support.peer_messages import carried, peer_message
from tests.support.sim.world import nothing_is_lost
from txn.core.commit_protocol import CommitProtocol
from txn.messages import Committed, Prepare, Query, Resolve, Status, Vote
from wire.apis import ApiKey
from wire.errors import ErrorCode

LATEST, EARLIEST = -1, -2
LAG_MS = 100


class Scene:
    """`place` is a partition with the committed record b"first". Its `leader` is not the `coordinator`."""

    def __init__(self, protocol=2):
        cluster = self.cluster = SimRanges(21)
        cluster.create_topic("t", 6)
        cluster.whole()
        # Log starts come from the controller, so it must not be one of the two nodes that lead `place` in turn.
        cluster.move_coordinator("x", cluster.controller().node_id)
        self.coordinator, self.place, self.leader = coordinated_elsewhere(cluster, "x")
        self.shard_group = cluster.shard_group("x")
        (self.third,) = set(cluster.names) - {self.coordinator, self.leader}
        self.producer = Transactor(cluster, "x", "t", PARTITIONS, protocol)
        list(self.producer.begin())
        self.write(b"first")
        list(self.producer.end(True))
        cluster.run_until(lambda: not headers(cluster))
        cluster.advance(200)

    def write(self, value):
        if self.producer.protocol == 1:
            list(self.producer.add([self.place]))
        list(self.producer.write(self.place, [value]))

    def end(self, commit=True):
        with patch.object(self.cluster, "coordinator", return_value=self.coordinator):
            list(self.producer.end(commit))

    def withhold_outcomes(self, node, also=()):
        """Until `deliver`, `node` gets no metadata entries, and no node is sent an outcome or a message in `also`."""

        def lost(sender, group, message):
            if group == METADATA_GROUP and isinstance(message, AppendRequest):
                return message.target == node
            return bool(carried(message, Committed, Resolve, *also)) or isinstance(
                peer_message(message), tuple(also)
            )

        self.cluster.lost = lost

    def prepare(self):
        """Start a commit whose votes are lost. Return a function that waits for its response."""
        producer = self.producer
        self.withhold_outcomes(None, also=[Vote])
        client = self.cluster.client(self.coordinator)
        identity = {"producer_id": producer.producer_id, "producer_epoch": producer.epoch}
        number = client.send(ApiKey.END_TXN, 5, transactional_id="x", committed=True, **identity)
        self.cluster.advance(30)
        return lambda: self.cluster.run_until(lambda: number in client.answers)

    def deliver(self):
        self.cluster.lost = nothing_is_lost

    def transfer(self, group, source, target):
        cluster = self.cluster
        cluster.members[source].leaderships.transfer_leadership(group, target)
        cluster.run_until(lambda: cluster.members[target].host.groups[group].raft.is_leader)
        cluster.advance(30)

    def transfer_range(self):
        self.transfer(self.cluster.members[0].topics.get("t").group_of(self.place), self.leader, self.third)
        self.leader, self.third = self.third, self.leader

    def send(self, key, version, **fields):
        """Send a request to the leader. Return a function that waits for the response."""
        client = self.cluster.client(self.leader)
        number = client.send(key, version, **fields)

        def response():
            self.cluster.run_until(lambda: number in client.answers)
            return client.answers[number]

        return response

    def start_fetch(self, *, committed=True):
        fields = fetch_fields("t", {self.place: 0}, committed=committed, max_wait_ms=0, max_bytes=1 << 20)
        response = self.send(ApiKey.FETCH, 11, **fields)
        return lambda: response().responses[0].partitions[0]

    def fetch(self, *, committed=True):
        """Return (values, last stable offset)."""
        found = self.start_fetch(committed=committed)()
        assert found.error_code is ErrorCode.none
        return values_in(found.records or b"", 0), found.last_stable_offset

    def list_offset(self, timestamp=LATEST, *, committed=True):
        """Return the offset, or the error code."""
        wanted = {"partition_index": self.place, "current_leader_epoch": -1, "timestamp": timestamp}
        topics = ({"name": "t", "partitions": (wanted,)},)
        response = self.send(
            ApiKey.LIST_OFFSETS, 5, replica_id=-1, isolation_level=int(committed), topics=topics
        )
        (found,) = response().topics[0].partitions
        return found.offset if found.error_code is ErrorCode.none else found.error_code

    def stable_offset(self, api):
        return self.fetch()[1] if api == "Fetch" else self.list_offset()

    def timed(self, read):
        """Return the result of `read` and its duration in ms."""
        began_ms = self.cluster.scheduler.now_ms()
        return read(), self.cluster.scheduler.now_ms() - began_ms


@pytest.mark.parametrize("api", ["Fetch", "ListOffsets"])
@pytest.mark.parametrize("protocol", [1, 2])
def test_read_asks_for_the_outcome_of_a_committed_transaction(api, protocol):
    def scenario():
        scene = Scene(protocol)
        scene.write(b"second")
        scene.withhold_outcomes(scene.leader)
        scene.end()
        scene.cluster.scheduler.call_later(LAG_MS, scene.deliver)
        return scene.stable_offset(api)

    assert scenario() == 2
    with txn_mutants.reads_without_asking_the_coordinator():
        assert scenario() == 1


@pytest.mark.parametrize("api", ["Fetch", "ListOffsets"])
def test_read_is_not_held_back_by_an_acknowledged_abort(api):
    def scenario():
        scene = Scene()
        scene.write(b"second")
        scene.cluster.advance(50)
        scene.withhold_outcomes(None)
        scene.cluster.scheduler.call_later(LAG_MS, scene.deliver)
        scene.end(commit=False)
        return scene.stable_offset(api)

    assert scenario() == 2
    with txn_mutants.answers_an_abort_before_the_participants_have_it():
        assert scenario() == 1


@pytest.mark.parametrize("api", ["Fetch", "ListOffsets"])
def test_last_stable_offset_does_not_move_back_at_a_new_leader(api):
    def scenario():
        scene = Scene()
        scene.write(b"second")
        scene.cluster.lost = lambda sender, group, message: bool(carried(message, Resolve, Status))
        scene.end()
        scene.cluster.advance(2 * LAG_MS)
        assert scene.stable_offset(api) == 2
        scene.transfer_range()
        scene.cluster.scheduler.call_later(LAG_MS, scene.deliver)
        return scene.stable_offset(api)

    assert scenario() == 2
    with txn_mutants.reads_without_asking_the_coordinator():
        assert scenario() == 1


def test_log_start_does_not_move_back_at_a_new_leader():
    def scenario():
        scene = Scene()
        scene.withhold_outcomes(scene.third)
        topics = ({"name": "t", "partitions": ({"partition_index": scene.place, "offset": 1},)},)
        scene.send(ApiKey.DELETE_RECORDS, 2, topics=topics, timeout=1000)()
        assert scene.list_offset(EARLIEST) == 1
        scene.transfer_range()
        scene.cluster.scheduler.call_later(LAG_MS, scene.deliver)
        return scene.list_offset(EARLIEST)

    assert scenario() == 1
    with txn_mutants.reads_without_asking_the_coordinator():
        assert scenario() == 0


@pytest.mark.parametrize("api", ["Fetch", "ListOffsets"])
def test_read_waits_until_a_new_coordinator_has_decided_an_acknowledged_commit(api):
    def scenario():
        scene = Scene()
        scene.write(b"second")
        # The coordinator acknowledges the commit, and loses its leadership before it writes COMMITTED.
        with patch.object(CommitProtocol, "publish"):
            scene.end()
        scene.withhold_outcomes(None, also=[Prepare])
        scene.cluster.move_coordinator("x", scene.third)
        scene.cluster.scheduler.call_later(LAG_MS, scene.deliver)
        return scene.stable_offset(api)

    assert scenario() == 2
    with txn_mutants.takes_inherited_commits_for_undecided():
        assert scenario() == 1


def test_deposed_coordinator_does_not_call_a_committed_transaction_undecided():
    def scenario():
        scene = Scene()
        cluster = scene.cluster
        scene.write(b"second")
        old = cluster.members[scene.coordinator]
        shard = cluster.shard_of("x")
        group = old.host.groups[scene.shard_group]
        responses = []
        with patch.object(group.raft, "step"), patch.object(group.raft, "tick", return_value=False):
            others = [cluster.members[scene.leader], cluster.members[scene.third]]
            # A real pause would also stop the node heartbeats, which wakes quiescent followers.
            for one in others:
                one.host.groups[scene.shard_group].raft.node_lost(old.node_id, one.host.now_ms())
                one.host.wake(one.host.groups[scene.shard_group])
            cluster.run_until(lambda: any(one.shards.get(shard.number) for one in others))
            partition = others[0].topics.get("t").partitions[scene.place]
            ((key, _),) = partition.transactions.open_transactions()
            scene.coordinator = next(one.node_id for one in others if one.shards.get(shard.number))
            scene.end()
            shard.coordinator.receive(Query(shard.number, 0, 0, 0, [key]), responses.append)
            cluster.advance(LAG_MS)
        return [response for response in responses if response.undecided]

    assert not scenario()
    with txn_mutants.answers_without_a_barrier():
        assert scenario()


def test_read_does_not_use_a_response_to_an_earlier_request():
    def scenario():
        scene = Scene()
        cluster, held = scene.cluster, []
        scene.write(b"second")
        await_commit = scene.prepare()
        withheld = [Status, Committed, Resolve, Vote]

        def lost(sender, group, message):
            if carried(message, Status):
                held.append((group, message))
            return bool(carried(message, *withheld))

        cluster.lost = lost
        early = scene.start_fetch()
        cluster.run_until(lambda: held)
        withheld.remove(Vote)
        await_commit()
        late = scene.start_fetch()
        cluster.advance(5)
        cluster.members[scene.leader].received(*held[0])
        cluster.scheduler.call_later(LAG_MS, scene.deliver)
        assert early().last_stable_offset == 1
        return late().last_stable_offset

    assert scenario() == 2
    with txn_mutants.shares_a_read_barrier_that_began_earlier():
        assert scenario() == 1


def test_fetch_behind_an_open_transaction_does_not_involve_the_coordinator():
    scene = Scene()
    scene.write(b"open")
    scene.cluster.advance(50)
    scene.withhold_outcomes(None, also=[Query])
    assert scene.timed(scene.fetch) == (([b"first"], 1), 0)


@pytest.mark.parametrize("api", ["Fetch", "ListOffsets"])
def test_read_does_not_wait_for_a_transaction_that_the_coordinator_calls_undecided(api):
    scene = Scene()
    scene.write(b"open")
    scene.prepare()
    offset, took_ms = scene.timed(lambda: scene.stable_offset(api))
    assert offset == 1
    assert took_ms < 30


def test_reads_while_the_coordinator_cannot_be_reached():
    scene = Scene()
    scene.write(b"open")
    scene.prepare()
    scene.withhold_outcomes(None, also=[Vote, Query, CommitIndexRequest])
    assert scene.timed(scene.fetch) == (([b"first"], -1), pytest.approx(FETCH_WAIT_MS, abs=5))
    assert scene.timed(scene.fetch) == (([b"first"], -1), 0), "only the first fetch waits"
    assert scene.fetch(committed=False)[0] == [b"first", b"open"]
    assert scene.list_offset(committed=False) == 2
    assert scene.timed(scene.list_offset) == (
        ErrorCode.offset_not_available,
        pytest.approx(LIST_OFFSETS_WAIT_MS, abs=20),
    )
    assert scene.list_offset(EARLIEST) is ErrorCode.offset_not_available
    scene.withhold_outcomes(None, also=[Vote])
    scene.cluster.advance(500)
    assert scene.fetch() == ([b"first"], 1)
    assert (scene.list_offset(), scene.list_offset(EARLIEST)) == (1, 0)


@pytest.mark.parametrize("at_a_new_leader", [False, True])
def test_end_offset_covers_an_acknowledged_write_that_is_not_flushed_yet(at_a_new_leader):
    def scenario():
        scene = Scene()
        for disk in scene.cluster.disks.values():
            disk.flush_delay_ms = 50.0
        scene.write(b"second")
        if at_a_new_leader:
            scene.transfer_range()
        while isinstance(end := scene.list_offset(committed=False), ErrorCode):
            scene.cluster.advance(5)
        return end

    assert scenario() == 2
    if not at_a_new_leader:
        with txn_mutants.lists_the_end_without_acknowledged_writes():
            assert scenario() == 1
