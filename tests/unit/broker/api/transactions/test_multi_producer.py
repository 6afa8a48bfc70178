"""Multi-producer transactions on a simulated node (T10).

A commit is atomic, members that are not committed leave no visible records, and the outcome is durable. See
docs/design.md, "Multi-producer transactions".
"""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from tests.support.campaigns import combinations
from tests.support.sim.internals import flushed_logs, header_count, is_unavailable, stored_count
from tests.support.sim.node import SimClient, SimNode
from tests.support.sim.producer import Producer, create_topic, fetch_one, list_offset, read_all
from txn import keys
from txn.core import journal
from txn.store import Options
from wire.admin import multi_producer as messages
from wire.admin import private_api
from wire.apis import ApiKey
from wire.errors import ErrorCode

both_protocols = pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])
MINUTE_MS = 60_000


class World(SimNode):
    def __init__(self, **config: Any) -> None:
        super().__init__(**config)
        create_topic(self.client(), "t", 3)

    def ask(self, request: messages.Request) -> messages.Response:
        return ask(self.client(), request)

    def enlist(
        self, producer: Producer, batch: int = 1, attempt: str = "a", generation: int = 0, sink: str = "s"
    ) -> messages.Response:
        return self.ask(
            messages.Enlist(
                sink=sink,
                batch=batch,
                attempt=attempt,
                generation=generation,
                member=member(producer),
                timeout_ms=MINUTE_MS,
            )
        )

    def commit(
        self,
        *members: messages.Member,
        batch: int = 1,
        attempt: str = "a",
        offsets: tuple[messages.Offset, ...] = (),
    ) -> messages.Response:
        return self.ask(
            messages.Commit(sink="s", batch=batch, attempt=attempt, members=members, offsets=offsets)
        )

    def abort(self, batch: int = 1, attempt: str = "a") -> messages.Response:
        return self.ask(messages.Abort(sink="s", batch=batch, attempt=attempt))

    def writer(
        self,
        name: str,
        partition: int = 0,
        *values: bytes,
        batch: int = 1,
        attempt: str = "a",
        v2: bool = True,
        vote: bool = True,
    ) -> tuple[Producer, messages.Member]:
        """Return a producer that has enlisted, written and voted."""
        producer = Producer(self.client(), f"s#{name}", v2=v2)
        assert producer.init() is ErrorCode.none
        as_written = member(producer)
        assert self.enlist(producer, batch, attempt).error == 0
        assert producer.send("t", {partition: list(values)}) == {partition: ErrorCode.none}
        if vote:
            assert producer.end() is ErrorCode.none
        return producer, as_written

    def everything(self) -> list[list[bytes]]:
        return [read_all(self.client(), "t", partition)[0] for partition in range(3)]


def ask(client: SimClient, request: messages.Request) -> messages.Response:
    answer: messages.Response = client.wait(client.send_private(ApiKey.SEALOG_MULTI_PRODUCER, request))
    return answer


def member(producer: Producer) -> messages.Member:
    return messages.Member(producer.name, producer.producer_id, producer.epoch)


@both_protocols
def test_records_become_visible_at_the_commit_and_not_at_the_vote(v2: bool) -> None:
    world = World()
    _, first = world.writer("w1", 0, b"a", b"b", v2=v2)
    _, second = world.writer("w2", 1, b"c", v2=v2)
    world.scheduler.advance(1_000)
    assert world.everything() == [[], [], []]
    done = world.commit(first, second)
    assert (done.error, done.members, done.repeated) == (0, 2, False)
    assert world.everything() == [[b"a", b"b"], [b"c"], []]


def test_a_commit_is_one_flush_of_the_coordinators_log_however_many_members() -> None:
    world = World(flush_delay_ms=5.0)
    members = [world.writer(f"w{n}", n % 3, b"%d" % n)[1] for n in range(12)]
    world.scheduler.advance(10_000)
    before, began = world.disk.flushes.copy(), world.scheduler._now_ms
    client = world.client()
    assert ask(client, messages.Commit(sink="s", batch=1, attempt="a", members=tuple(members))).members == 12
    assert max(client.answered_at_ms.values()) - began == 5.0
    assert flushed_logs(world, world.disk.flushes - before) == ["coordinator"]


def test_the_fingerprint_of_the_first_commit_is_durable_and_returned_to_replays() -> None:
    world = World()
    _, writer = world.writer("w", 0, b"a")
    commit = partial(messages.Commit, sink="s", batch=1, attempt="a", members=(writer,))
    assert not ask(world.client(), commit(fingerprint="first")).repeated
    world.cut_power()
    for request in (commit(fingerprint="second"), commit(batch=0), messages.Describe(sink="s")):
        response = ask(world.client(), request)
        assert (response.repeated, response.batch, response.fingerprint) == (True, 1, "first")


def test_losers_leave_no_trace_and_are_fenced() -> None:
    world = World()
    _, winner = world.writer("winner", 0, b"good")
    voted, _ = world.writer("twin", 0, b"twin")
    writing, _ = world.writer("zombie", 1, b"zombie", vote=False)
    assert world.commit(winner).members == 1
    world.scheduler.advance(1_000)
    assert world.everything() == [[b"good"], [], []]
    assert writing.send("t", {1: [b"more"]}) == {1: ErrorCode.invalid_producer_epoch}
    assert writing.end() is ErrorCode.producer_fenced
    assert voted.send("t", {0: [b"more"]}) == {0: ErrorCode.invalid_producer_epoch}
    assert list_offset(world.client(), "t", 1) == 1, "excluded members do not block consumers"


def test_replay_and_second_committer_get_the_recorded_outcome() -> None:
    world = World()
    _, winner = world.writer("w1", 0, b"a")
    world.commit(winner)
    for ending in ("", "kill", "cut_power", "restart"):
        if ending:
            getattr(world, ending)()
        again = world.commit(winner)
        assert (again.error, again.repeated, again.attempt, again.members) == (0, True, "a", 1)
        other = world.commit(messages.Member("other", 9, 9), attempt="b")
        assert (other.repeated, other.attempt) == (True, "a")
        late = world.abort(attempt="a")
        assert late.repeated
        newcomer = Producer(world.client(), f"s#late-{ending}")
        newcomer.init()
        told = world.enlist(newcomer)
        assert (told.repeated, told.attempt) == (True, "a")
        assert world.everything() == [[b"a"], [], []]


def test_batches_below_the_last_committed_one_count_as_committed() -> None:
    world = World()
    _, winner = world.writer("w1", 0, b"a", batch=7)
    world.commit(winner, batch=7)
    assert world.commit(batch=3).repeated
    assert not world.commit(batch=8).repeated, "an empty batch is committed, too"
    assert world.commit(batch=8).repeated


def test_a_newer_attempt_supersedes_an_older_one() -> None:
    world = World()
    old, old_member = world.writer("old", 0, b"old", attempt="run-1")
    _, new_member = world.writer("new", 1, b"new", attempt="run-2")
    zombie = Producer(world.client(), "s#zombie")
    zombie.init()
    assert world.enlist(zombie, attempt="run-1").error_code is ErrorCode.producer_fenced
    assert world.commit(old_member, attempt="run-1").error_code is ErrorCode.producer_fenced
    assert old.send("t", {0: [b"again"]}) == {0: ErrorCode.invalid_producer_epoch}
    assert world.commit(new_member, attempt="run-2").members == 1
    assert world.everything() == [[], [b"new"], []]


def test_a_lower_generation_never_supersedes() -> None:
    world = World()
    new, late = Producer(world.client(), "s#new"), Producer(world.client(), "s#late")
    new.init()
    late.init()
    assert world.enlist(new, attempt="run-2", generation=2).error == 0
    assert world.enlist(late, attempt="run-1", generation=1).error_code is ErrorCode.producer_fenced


def test_member_that_has_not_voted_cannot_be_committed() -> None:
    world = World()
    producer, as_written = world.writer("w1", 0, b"a", vote=False)
    refused = world.commit(as_written)
    assert refused.error_code is ErrorCode.invalid_txn_state
    assert "w1" in (refused.message or "")
    assert producer.end() is ErrorCode.none
    assert world.commit(as_written).members == 1


def test_an_aborted_attempt_makes_room_for_the_next() -> None:
    world = World()
    _, first = world.writer("w1", 0, b"a")
    assert world.abort().error == 0
    assert world.commit(first).error_code is ErrorCode.producer_fenced
    _, second = world.writer("w1", 0, b"b", attempt="b")
    assert world.commit(second, attempt="b").members == 1
    assert world.everything() == [[b"b"], [], []]


@pytest.mark.parametrize("earlier", [True, False], ids=["failed-before", "fails-now"])
@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
def test_outcome_that_was_not_stored_is_never_returned(commit: bool, earlier: bool) -> None:
    """This holds for the first request and for retries, and no request hangs."""
    world = World()
    _, first = world.writer("w1", 0, b"a")
    _, _ = world.writer("w2", 1, b"b")
    world.disk.fail("flush", world.coordinator_log)
    if earlier:
        assert is_unavailable(Producer(world.client(), "other", v2=True).init)
    for _ in range(3):
        assert is_unavailable(lambda: (world.commit(first) if commit else world.abort()).error_code)
    assert [fetch_one(world.client(), "t", 0, partition).records for partition in (0, 1)] == [b"", b""]
    world.cut_power(keep="none")
    assert world.everything() == [[], [], []]


def test_deadline_aborts_an_uncommitted_attempt_and_can_be_extended() -> None:
    world = World()
    _, first = world.writer("w1", 0, b"a")
    world.scheduler.advance(50_000)
    assert world.ask(messages.Extend(sink="s", batch=1, attempt="a", timeout_ms=MINUTE_MS)).error == 0
    world.scheduler.advance(50_000)
    assert len(world.ask(messages.Describe(sink="s")).undecided) == 1
    world.scheduler.advance(20_000)
    assert world.ask(messages.Describe(sink="s")).undecided == ()
    assert world.commit(first).error_code is ErrorCode.invalid_txn_state
    assert world.everything() == [[], [], []]
    assert list_offset(world.client(), "t") == 1
    world.kill()
    assert world.everything() == [[], [], []]


def test_offsets_of_consumer_groups_are_committed_with_the_batch() -> None:
    from wire.apis import ApiKey

    world = World()
    _, first = world.writer("w1", 0, b"a")
    world.commit(first, offsets=(messages.Offset("readers", "t", 2, 42),))
    answer = world.client().ask(
        ApiKey.OFFSET_FETCH,
        7,
        group_id="readers",
        topics=({"name": "t", "partition_indexes": (2,)},),
        require_stable=True,
    )
    assert answer.topics[0].partitions[0].committed_offset == 42


@both_protocols
@pytest.mark.parametrize("ending", ["kill", "restart", "cut_power"])
def test_votes_survive_every_kind_of_restart(ending: str, v2: bool) -> None:
    world = World()
    _, first = world.writer("w1", 0, b"a", v2=v2)
    _, second = world.writer("w2", 1, b"b", v2=v2)
    getattr(world, ending)()
    assert world.everything() == [[], [], []]
    (undecided,) = world.ask(messages.Describe(sink="s")).undecided
    assert (undecided.members, undecided.voted) == (2, 2)
    assert world.commit(first, second).members == 2
    world.cut_power()
    assert world.everything() == [[b"a"], [b"b"], []]
    world.scheduler.advance(5_000)
    assert header_count(world) == 0
    assert stored_count(world, keys.TXN_GROUPS) == 0


@pytest.mark.parametrize(("cut_at", "keep"), combinations(range(10), ["none", "prefix", "sectors", "all"]))
def test_interrupted_commit_is_complete_or_undecided(cut_at: int, keep: str) -> None:
    world = World(flush_linger_ms=60_000)
    _, first = world.writer("w1", 0, b"a")
    _, second = world.writer("w2", 1, b"b")
    loser, _ = world.writer("loser", 2, b"x")
    client = world.client()
    client._asked.append((ApiKey.SEALOG_MULTI_PRODUCER, 0, 1))
    client._correlation_id = 1
    client.session.received(
        private_api.encode_request(
            ApiKey.SEALOG_MULTI_PRODUCER,
            1,
            "sim",
            messages.Commit(sink="s", batch=1, attempt="a", members=(first, second)),
        )
    )
    for _ in range(cut_at):
        if not world.scheduler.run_iteration():
            due = world.scheduler._next_due()
            if due is None or due > world.scheduler._now_ms + 1_000:
                break
            world.scheduler._now_ms = due
    acknowledged = 1 in client.answers
    world.cut_power(keep=keep)
    seen = world.everything()
    assert seen in ([[b"a"], [b"b"], []], [[], [], []])
    if acknowledged:
        assert seen == [[b"a"], [b"b"], []]
    again = world.commit(first, second)
    assert again.error == 0
    assert again.repeated == (seen != [[], [], []])
    assert world.everything() == [[b"a"], [b"b"], []]
    loser.client = world.client()
    assert loser.send("t", {2: [b"zombie"]})[2] is not ErrorCode.none
    world.scheduler.advance(70_000)
    world.cut_power(keep=keep)
    assert world.everything() == [[b"a"], [b"b"], []]


@pytest.mark.parametrize("ending", ["kill", "cut_power"])
def test_restart_fences_losers_that_a_kill_left_behind(ending: str) -> None:
    """The outcome is durable but the losers' own records are not. The outcome still applies to them."""
    world = World(flush_linger_ms=60_000)
    _, winner = world.writer("winner", 0, b"good")
    loser, _ = world.writer("loser", 1, b"bad", vote=False)
    client = world.client()
    client._asked.append((ApiKey.SEALOG_MULTI_PRODUCER, 0, 1))
    client._correlation_id = 1
    client.session.received(
        private_api.encode_request(
            ApiKey.SEALOG_MULTI_PRODUCER,
            1,
            "sim",
            messages.Commit(sink="s", batch=1, attempt="a", members=(winner,)),
        )
    )
    world.scheduler.run_until(lambda: 1 in client.answers)
    getattr(world, ending)()
    assert world.everything() == [[b"good"], [], []]
    loser.client = world.client()
    assert loser.send("t", {1: [b"zombie"]})[1] is not ErrorCode.none
    assert loser.end() is not ErrorCode.none
    assert world.everything() == [[b"good"], [], []]


def test_member_may_start_other_transactions_after_its_vote() -> None:
    world = World()
    producer, as_written = world.writer("w1", 0, b"voted")
    producer.send("t", {1: [b"own"]})
    assert producer.end() is ErrorCode.none
    assert world.everything() == [[], [b"own"], []]
    world.commit(as_written)
    assert world.everything() == [[b"voted"], [b"own"], []]


def test_transaction_cannot_join_two_multi_producer_transactions() -> None:
    world = World()
    producer, _ = world.writer("w1", 0, b"a", vote=False)
    assert world.enlist(producer, batch=2).error_code is ErrorCode.invalid_txn_state


def test_malformed_requests_close_the_connection() -> None:
    world = World()
    client = world.client()
    frame = bytearray(
        private_api.encode_request(ApiKey.SEALOG_MULTI_PRODUCER, 1, "x", messages.Describe(sink="s"))
    )
    frame[-1] ^= 0xFF
    client.session.received(bytes(frame))
    assert client.closed
    assert world.ask(messages.Describe(sink="s")).error == 0


def test_attempt_without_members_may_commit_after_an_aborted_attempt() -> None:
    """For a batch without records, the commit is the first request of the attempt that the broker receives."""
    world = World()
    _, old = world.writer("w1", 0, b"a", attempt="old")
    assert world.abort(attempt="old").error == 0
    assert world.commit(attempt="old").error == ErrorCode.producer_fenced, "aborted records never reappear"
    done = world.commit(attempt="new")
    assert (done.error, done.members, done.repeated) == (0, 0, False)
    assert world.commit(old, attempt="old").repeated
    assert world.everything() == [[], [], []]


@pytest.mark.parametrize("name", ["w", "s-w", "other#s", "ss#w"])
def test_member_whose_id_does_not_name_the_sink_is_refused(name: str) -> None:
    """Its records could be in another shard than the sink's."""
    world = World()
    producer = Producer(world.client(), name)
    assert producer.init() is ErrorCode.none
    refused = world.enlist(producer)
    assert refused.error_code is ErrorCode.invalid_request
    assert "begins with 's#'" in (refused.message or "")


def test_commit_whose_winners_do_not_fit_in_a_record_leaves_the_batch_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal, "STORE_OPTIONS", Options(max_value_bytes=5_000))
    world = World()
    winners = [world.writer(name * 3_000, 0, b"v")[1] for name in "ab"]
    assert world.commit(*winners).error == ErrorCode.policy_violation
    world.scheduler.advance(MINUTE_MS + 1_000)
    found = fetch_one(world.client(), "t", 0)
    assert (found.last_stable_offset, world.everything()) == (2, [[], [], []])


def test_extension_holds_for_members_whose_records_do_not_fit_in_one_batch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal, "STORE_OPTIONS", Options(max_batch_bytes=20_000))
    world = World()
    writers = [world.writer(name * 3_000, 0, b"v", vote=False) for name in "abcdefg"]
    world.scheduler.advance(50_000)
    assert world.ask(messages.Extend(sink="s", batch=1, attempt="a", timeout_ms=MINUTE_MS)).error == 0
    world.kill()
    world.scheduler.advance(50_000)
    producer, written = writers[0]
    producer.client = world.client()
    assert producer.end() is ErrorCode.none
    assert world.commit(written).error == 0
    assert world.everything() == [[b"v"], [], []]


def test_batch_that_has_just_expired_cannot_be_extended() -> None:
    world = World(flush_delay_ms=50.0)
    world.writer("w", 0, b"v")
    (group,) = world.coordinator_of("s").multi_producer
    world.scheduler.run_until(lambda: group.busy)
    refused = world.ask(messages.Extend(sink="s", batch=1, attempt="a", timeout_ms=MINUTE_MS))
    assert refused.error_code is ErrorCode.invalid_txn_state
