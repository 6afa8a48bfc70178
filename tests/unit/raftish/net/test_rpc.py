"""Dispatch, retry and rejection in the RPC endpoint."""

from __future__ import annotations

import pytest

from raftish.net.envelope import PROTOCOL_VERSION, Kind, MessageCodec, PeerMessage, Request
from raftish.net.rpc import DEFAULT_RETRY, REPORT_INTERVAL_MS, Retry, RpcEndpoint, RpcFailed
from tests.support.sim.loop import SimScheduler


class Hello(PeerMessage, frozen=True, tag=1):
    text: str


class Count(PeerMessage, frozen=True, tag=2):
    value: int


class CountRequest(Request[Count], frozen=True, tag=3):
    pass


class Other(PeerMessage, frozen=True, tag=4):
    pass


class OtherRequest(Request[Other], frozen=True, tag=5):
    pass


CODEC = MessageCodec([Hello, CountRequest, OtherRequest])


class Nodes:
    """Nodes 1 and 2. Each entry of `losses` says whether the next payload is lost."""

    def __init__(self, losses=()):
        self.scheduler = SimScheduler(start_ms=0)
        self.losses = list(losses)
        self.sent = []
        self.reports = []
        self.one, self.two = self.endpoint(1), self.endpoint(2)

    def endpoint(self, node):
        def transmit(target, payload):
            self.sent.append((self.scheduler.monotonic_ms(), CODEC.decode(payload).kind))
            if not (self.losses and self.losses.pop(0)):
                self.scheduler.call_later(1, (self.one, self.two)[target - 1].receive, node, payload)

        return RpcEndpoint(
            node, self.scheduler, CODEC, transmit, first_call_id=100 * node, report=self.reports.append
        )


def test_a_one_way_message_reaches_its_handler_also_on_the_same_node():
    nodes, received = Nodes(), []
    nodes.two.on(Hello, lambda peer, message: received.append((peer, message.text)))
    nodes.one.send(2, Hello("remote"))
    nodes.two.send(2, Hello("local"))
    nodes.two.send(1, Hello("no handler"))
    nodes.scheduler.run_until_idle()
    assert received == [(2, "local"), (1, "remote")]


def test_a_request_is_retried_with_backoff_until_it_is_answered():
    nodes, served = Nodes([True, True, False, True]), []

    def serve(peer, request, respond):
        served.append(peer)
        respond(Count(len(served)))

    nodes.two.serve(CountRequest, serve)
    response = nodes.one.call(2, CountRequest())
    nodes.scheduler.run_until_idle()
    assert response.result() == Count(2)
    assert [at for at, kind in nodes.sent if kind is Kind.REQUEST] == [0, 100, 300, 700]


def test_a_call_fails_after_its_last_attempt():
    nodes = Nodes()
    response = nodes.one.call(2, CountRequest(), Retry(10, 10, max_attempts=3))
    nodes.scheduler.run_until_idle()
    assert len(nodes.sent) == 3
    with pytest.raises(RpcFailed, match="node 2 did not answer CountRequest in 3 attempts"):
        response.result()


def test_a_call_follows_its_target():
    nodes, target = Nodes(), [None]
    nodes.one.serve(CountRequest, lambda peer, request, respond: respond(Count(1)))
    nodes.two.serve(CountRequest, lambda peer, request, respond: respond(None))
    response = nodes.one.call(lambda: target[0], CountRequest())
    nodes.scheduler.advance(5_000)
    assert not nodes.sent
    target[0] = 2
    nodes.scheduler.advance(5_000)
    assert not response.is_done
    target[0] = 1
    nodes.scheduler.advance(DEFAULT_RETRY.max_ms)
    assert response.result() == Count(1)
    assert {kind for _, kind in nodes.sent} == {Kind.REQUEST}


def test_retries_do_not_reach_a_busy_handler_and_ended_calls_get_no_response():
    nodes, pending, responses = Nodes(), [], []
    nodes.two.serve(CountRequest, lambda peer, request, respond: pending.append(respond))
    nodes.one.start_call(lambda: 2, CountRequest(), responses.append)
    nodes.one.start_call(lambda: 2, CountRequest(), responses.append)()
    nodes.scheduler.advance(2_000)
    assert len(pending) == 2
    pending[1](Count(1))
    pending[0](Count(2))
    nodes.scheduler.run_until_idle()
    assert responses == [Count(2)]


def test_cancelling_the_future_stops_the_retries():
    nodes = Nodes()
    nodes.one.call(2, CountRequest()).cancel()
    nodes.scheduler.run_until_idle()
    assert len(nodes.sent) == 1


def test_a_response_of_the_wrong_type_is_rejected_and_the_call_goes_on():
    nodes, responses = Nodes(), [Other(), Count(7)]
    nodes.two.serve(CountRequest, lambda peer, request, respond: respond(responses.pop(0)))
    response = nodes.one.call(2, CountRequest())
    nodes.scheduler.run_until_idle()
    assert (response.result(), nodes.one.rejected) == (Count(7), 1)


VALID = CODEC.encode(Hello("x"))
HEADER = VALID[:10]


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"", "malformed"),
        (bytes([PROTOCOL_VERSION + 1]) + VALID[1:], f"version {PROTOCOL_VERSION + 1} is not supported"),
        (VALID[:-1], "malformed"),
        (VALID + b"\0", "malformed"),
        (HEADER + b"\x92\x63\xa1x", "99"),
        (HEADER + b"\x92\x01\x05", "Expected `str`"),
        (HEADER + b"\x92\x01\xa1\xff", "malformed"),
        (HEADER + b"\x93\x01\xa1x" + b"\x91" * 100_000, "malformed"),
        (VALID[:1] + bytes([Kind.REQUEST]) + VALID[2:], "cannot be sent as message kind 1"),
    ],
    ids=["empty", "version", "short", "long", "tag", "field type", "utf-8", "nesting", "kind"],
)
def test_an_invalid_payload_is_dropped_and_reported(payload, reason):
    nodes, received = Nodes(), []
    nodes.two.on(Hello, lambda peer, message: received.append(message))
    nodes.two.receive(1, payload)
    nodes.two.receive(1, VALID)
    assert received == [Hello("x")]
    (line,) = nodes.reports
    assert "from node 1" in line
    assert reason in line


def test_reports_are_rate_limited_per_peer():
    nodes = Nodes()
    for peer in (1, 1, 3):
        nodes.two.receive(peer, b"")
    nodes.scheduler.advance(REPORT_INTERVAL_MS)
    nodes.two.receive(1, b"")
    assert (nodes.two.rejected, len(nodes.reports)) == (4, 3)


def test_a_field_can_be_appended_with_a_default():
    class NewHello(PeerMessage, frozen=True, tag=1):
        text: str
        loud: bool = False

    new = MessageCodec([NewHello])
    assert CODEC.decode(new.encode(NewHello("x", True))).message == Hello("x")
    assert new.decode(VALID).message == NewHello("x", False)


def test_mistakes_in_the_tables_are_found_at_startup():
    class Untagged(PeerMessage, frozen=True):
        pass

    class SameTag(PeerMessage, frozen=True, tag=1):
        pass

    for types in ([Untagged], [Hello, SameTag]):
        with pytest.raises(TypeError, match="tag"):
            MessageCodec(types)
    endpoint = Nodes().one
    with pytest.raises(TypeError, match="ONE_WAY"):
        endpoint.on(CountRequest, print)
    endpoint.on(Hello, print)
    with pytest.raises(ValueError, match="already has a handler"):
        endpoint.on(Hello, print)


def test_a_handler_that_never_responds_does_not_block_its_call_for_ever():
    nodes, served = Nodes(), []

    def serve(peer, request, respond):
        served.append(peer)
        if len(served) > 1:  # The first one is dropped with the Raft term in which it began.
            respond(Count(1))

    nodes.two.serve(CountRequest, serve)
    response = nodes.one.call(2, CountRequest())
    nodes.scheduler.advance(60_000)
    assert response.result() == Count(1)
