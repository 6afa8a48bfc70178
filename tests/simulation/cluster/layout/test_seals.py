"""Tests of `sealog seal` on the simulated cluster.

SEALOG_SEAL_SEEDS sets the number of random-fault seeds.
"""

from __future__ import annotations

from collections import Counter
from unittest import mock

import pytest

from broker.peers.ranges import SealResponse, SealStatus
from broker.replicas import seals
from storage.log.replicated.replica import RangeReplica
from tests.simulation.actors.actor import produce_fields
from tests.simulation.cluster.harness.sim_ranges import SimRanges, Writer, write_more
from tests.simulation.cluster.harness.sim_reshapes import AtRandomMoments, Reshaper, layout, spans
from tests.simulation.cluster.harness.sim_transactors import (
    PARTITIONS,
    Transactor,
    add_up,
    all_seen,
    live_through_faults,
)
from tests.simulation.cluster.harness.sim_transactors import check as check_transactions
from tests.support.campaigns import campaign_size
from tests.support.fault_points import fault_point
from tests.support.peer_messages import peer_message
from tests.support.sim.node import batch
from wire.apis import ApiKey
from wire.errors import ErrorCode, KafkaError

SEEDS = campaign_size("SEALOG_SEAL_SEEDS", 2, soak=12)
CHUNK = 2


def world(seed, partitions=3, **config):
    cluster = SimRanges(seed, **config)
    cluster.create_topic("t", partitions)
    writers = [Writer(cluster, "t", n) for n in range(partitions)]
    write_more(writers, 3)
    return cluster, writers


def replicas(cluster, partition):
    """Return the replicas of the partition's range, by node."""
    found = {}
    for node, member in cluster.members.items():
        topic = member.topics.get("t")
        replica = member.topics.replica_of(topic.group_of(partition))
        if replica is not None:
            found[node] = replica
    return found


def leader_of(cluster, partition):
    """Wait until exactly one node believes that it leads the partition, and return its id."""

    def found():
        return [node for node, one in replicas(cluster, partition).items() if one.leads]

    cluster.run_until(lambda: len(found()) == 1)
    return found()[0]


def states(replica):
    return [(one.segment_id, one.state) for one in replica.segments]


def sealed_ends(replica):
    return [(one.segment_id, one.end_offsets()) for one in replica.segments[:-1] if one.state == "SEALED"]


def test_a_seal_that_cannot_roll_ends_with_its_request():
    cluster, _ = world(50)
    leader = leader_of(cluster, 0)
    replica = replicas(cluster, 0)[leader]
    with (
        mock.patch.object(seals, "TIMEOUT_MS", 2_000),
        mock.patch.object(replica, "roll", return_value=False) as roll,
    ):
        assert layout(cluster, "seal", "t", partition=0).error == ErrorCode.request_timed_out
        cluster.advance(100)
        attempts = roll.call_count
        cluster.advance(1_000)
    assert 0 < roll.call_count == attempts < 30, "each attempt flushes the directory on the event loop"


def test_seal_applies_to_all_replicas_and_writes_continue():
    cluster, writers = world(51)
    answer = layout(cluster, "seal", "t", partition=1)
    assert (answer.error, answer.changed) == (0, True), answer
    assert answer.ranges == tuple(spans(cluster, "t"))
    leader = replicas(cluster, 1)[leader_of(cluster, 1)]
    assert [state for _, state in states(leader)] == ["SEALED", "WRITABLE"], (
        "the response waits for the segment's footer"
    )
    cluster.whole()
    cluster.run_until(lambda: len({str(sealed_ends(one)) for one in replicas(cluster, 1).values()}) == 1)
    assert all(len(sealed_ends(one)) == 1 for one in replicas(cluster, 1).values())
    assert len(leader_segments(cluster, 0)) == 1, "the other ranges are unchanged"
    answer = layout(cluster, "seal", "t", partition=1)
    assert (answer.error, answer.changed) == (0, False), answer
    write_more(writers, 2)
    for writer in writers:
        values = cluster.read(leader_of(cluster, writer.partition), "t", writer.partition)[1]
        assert {value: values.index(value) for value in writer.acked} == writer.acked
    for node in cluster.names:
        cluster.cut_power(node)
    cluster.heal()
    cluster.controller()
    cluster.whole()
    write_more(writers, 1)


def leader_segments(cluster, partition):
    return replicas(cluster, partition)[leader_of(cluster, partition)].segments


def test_seal_of_an_unknown_partition_is_refused():
    cluster, _ = world(52)
    answer = layout(cluster, "seal", "t", partition=3)
    assert answer.error == ErrorCode.unknown_topic_or_partition, answer


def test_open_transactions_do_not_block_a_seal():
    cluster = SimRanges(53)
    cluster.create_topic("t", 3)
    transactors = [Transactor(cluster, f"x{n}", "t", [0, 1, 2], 1 + n) for n in range(2)]
    wrote = {}
    for transactor in transactors:
        list(transactor.begin())
        if transactor.protocol == 1:
            list(transactor.add([0]))
        wrote[transactor] = {0: [f"{transactor.name}-{n}".encode() for n in range(2)]}
        list(transactor.write(0, wrote[transactor][0][:1]))
    assert layout(cluster, "seal", "t", partition=0).changed
    for transactor in transactors:
        list(transactor.write(0, wrote[transactor][0][1:]))
        commit = transactor.protocol == 2
        list(transactor.end(commit))
        (transactor.committed if commit else transactor.aborted).append(wrote[transactor])
    check_transactions(transactors, all_seen(cluster, partitions=[0, 1, 2]))


def repeated_question():
    """Drop the leader's first responses so that each seal request is retried. Return the number of segments."""
    cluster, _ = world(54)
    node = leader_of(cluster, 0)
    cluster.run_until(
        lambda: cluster.members[node].node.controller is None or hand_metadata_over(cluster, node)
    )
    lost = Counter()

    def is_lost(source, group, frame):
        response = peer_message(frame)
        if source != node or not isinstance(response, SealResponse) or lost[response.status] == 3:
            return False
        lost[response.status] += 1
        # Keep the next segment from being empty. This runs inside the event loop, so it must not wait.
        cluster.send(node, ApiKey.PRODUCE, 9, **produce_fields("t", {0: batch(b"more")}))
        return True

    cluster.lost = is_lost
    answer = layout(cluster, "seal", "t", partition=0)
    assert answer is not None
    assert (answer.error, answer.changed) == (0, True), answer
    assert lost == {SealStatus.ACTIVE: 3, SealStatus.SEALED: 3}
    cluster.whole()
    return len(leader_segments(cluster, 0))


def hand_metadata_over(cluster, node):
    """Transfer the controller role away from `node`. Returns False, so that `run_until` checks again."""
    cluster.members[node].transfer_leadership(next(one for one in cluster.names if one != node))
    cluster.advance(500)
    return False


def test_retried_seal_request_seals_only_one_segment():
    assert repeated_question() == 2


def test_planted_treatment_of_a_retry_as_a_new_seal_is_detected():
    seal = fault_point("seal.request").function

    def mutant(self, hosted, segment_id):
        if segment_id is not None and hosted.replica is not None:
            segment_id = hosted.replica.active.segment_id
        return seal(self, hosted, segment_id)

    with mock.patch.object(*fault_point("seal.request"), mutant):
        assert repeated_question() > 2


def cut_off_leader(seed):
    """Isolate the leader as it rolls the segment, so that the next leader has to finish the seal.

    Returns a list with the new leader's number of sealed segments at the time of the response.
    """
    cluster, writers = world(seed)
    node = leader_of(cluster, 0)
    cluster.run_until(
        lambda: cluster.members[node].node.controller is None or hand_metadata_over(cluster, node)
    )
    asked = []
    roll = RangeReplica.roll

    def rolls(replica, **more):
        if replica is cluster.members[node].topics.replica_of(group) and not asked:
            asked.append(replica)
            cluster.isolate(node)
        return roll(replica, **more)

    group = cluster.members[node].topics.get("t").group_of(0)
    with mock.patch.object(RangeReplica, "roll", rolls):
        answers = []
        controller = cluster.controller().node.controller
        controller.layouts.seal(controller.topics.get("t"), 0, answers.append)
        cluster.run_until(lambda: answers)
    assert asked
    assert not isinstance(answers[0], KafkaError), answers
    assert answers[0].changed
    leaders = [one for n, one in replicas(cluster, 0).items() if one.leads and n != node]
    sealed = [len(sealed_ends(one)) for one in leaders]
    cluster.heal()
    cluster.controller()
    cluster.whole()
    assert {len(one.segments) for one in replicas(cluster, 0).values()} == {2}
    write_more(writers, 1)
    return sealed


@pytest.mark.parametrize("seed", range(60, 64))
def test_next_leader_completes_an_interrupted_seal(seed):
    assert cut_off_leader(seed) == [1]


def test_planted_response_before_the_seal_completes_is_detected():
    seal = fault_point("seal.request").function

    async def mutant(self, hosted, segment_id):
        if segment_id is not None and hosted.replica is not None and hosted.replica.leads:
            hosted.replica.roll()
            return SealResponse(SealStatus.SEALED)
        return await seal(self, hosted, segment_id)

    def states_when_answered():
        cluster, _ = world(51)
        for disk in cluster.disks.values():
            disk.flush_delay_ms = 30.0  # Sealing must take longer than the response does.
        assert layout(cluster, "seal", "t", partition=1).changed
        return [state for _, state in states(replicas(cluster, 1)[leader_of(cluster, 1)])]

    assert states_when_answered() == ["SEALED", "WRITABLE"]
    with mock.patch.object(*fault_point("seal.request"), mutant):
        assert states_when_answered() != ["SEALED", "WRITABLE"]


async def never_answers(self, hosted, segment_id):
    return None


def test_seal_times_out_when_the_leader_does_not_answer():
    answers = []
    with (
        mock.patch.object(seals, "TIMEOUT_MS", 3000),
        mock.patch.object(*fault_point("seal.request"), never_answers),
    ):
        cluster, _ = world(55)
        controller = cluster.controller().node.controller
        began_ms = cluster.scheduler.monotonic_ms()
        controller.layouts.seal(controller.topics.get("t"), 0, answers.append)
        cluster.run_until(lambda: answers)
    assert answers[0].code is ErrorCode.request_timed_out
    assert cluster.scheduler.monotonic_ms() - began_ms >= 3000


def test_seal_fails_when_the_topic_is_deleted_meanwhile():
    answers = []
    with mock.patch.object(*fault_point("seal.request"), never_answers):
        cluster, _ = world(56)
        controller = cluster.controller().node.controller
        topic = controller.topics.get("t")
        controller.layouts.seal(topic, 0, answers.append)
        controller.topics.delete(topic, lambda error: None)
        cluster.run_until(lambda: answers)
    assert answers[0].code is ErrorCode.unknown_topic_or_partition


class Sealer(AtRandomMoments):
    """Requests seals of random partitions."""

    def __init__(self, cluster, partitions, most_ms):
        super().__init__(cluster, most_ms)
        self.partitions = partitions
        self.sealed = self.empty = 0

    def act(self):
        for member in self.cluster.members.values():
            controller = member.node.controller
            topic = controller.topics.get("t") if controller is not None else None
            if topic is not None:
                controller.layouts.seal(topic, self.cluster.rng.randrange(self.partitions), self._told)
                return

    def _told(self, result):
        self.sealed += getattr(result, "changed", None) is True
        self.empty += getattr(result, "changed", None) is False


def seal_through_faults(seed):
    sealers, reshapers = [], []

    def beside(cluster):
        sealers.append(Sealer(cluster, len(PARTITIONS), cluster.rng.choice((50, 200, 1000))))
        if seed % 2:
            reshapers.append(Reshaper(cluster, "t", len(PARTITIONS), cluster.rng.choice((300, 2000))))

        def end():
            for one in (*sealers, *reshapers):
                one.end()

        return end

    counts = live_through_faults(seed, beside=beside)
    return counts | {"sealed": sealers[0].sealed, "empty": sealers[0].empty}


@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
def test_transactions_survive_seals_under_faults(first):
    add_up(seal_through_faults, range(first, min(first + CHUNK, SEEDS)), committed=CHUNK, sealed=CHUNK)
