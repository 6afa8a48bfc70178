"""`sealog cluster`: node records, the request handler and the command output."""

from __future__ import annotations

import re
import socket
import threading
from dataclasses import asdict
from itertools import pairwise
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from broker.api.admin import cluster as handler
from broker.cli import connect
from broker.cli.main import main
from broker.metadata.cluster_view import Broker, Leadership, RangeStatus
from broker.metadata.node_registry import (
    REPEATS,
    TRANSITIONS,
    NodeRecord,
    NodeRegistry,
    NodeState,
    after,
    views,
)
from broker.metadata.placement import Policy, RangeView, decide
from broker.net.call import Call
from broker.net.pacing import Pacer
from broker.security.caller import ANONYMOUS, Caller
from tests.support.broker_process import BrokerProcess
from tests.support.sim.node import SimNode
from txn import keys
from wire.admin import layouts, private_api
from wire.admin.cluster import Add, Drain, Node, Range, Remove, Response, Status
from wire.apis import ApiKey
from wire.errors import ErrorCode, KafkaError

# -- node records


@pytest.mark.parametrize("standing", [None, *NodeState])
@pytest.mark.parametrize("event", ["found", "add", "start", "drain", "undrain", "remove", "emptied"])
def test_node_state_transitions(standing, event):
    before = None if standing is None else NodeRecord(standing.value, "a:1", "p:1", "r", 5)
    if standing in REPEATS.get(event, ()):
        assert after(before, event, 9) is before
    elif (standing, event) in TRANSITIONS:
        changed = after(before, event, 9)
        assert changed.node_state is TRANSITIONS[standing, event]
        assert changed.since_ms == (5 if changed.node_state is standing else 9)
    else:
        with pytest.raises(KafkaError, match=f"{event} is not possible"):
            after(before, event, 9)


def test_node_start_updates_address_and_keeps_state_timestamp():
    record = NodeRecord("UP", "a:1", "p:1", "r", 5)
    assert after(record, "start", 9, address="a:1") is record
    assert after(record, "start", 9, address="b:1") == NodeRecord("UP", "b:1", "p:1", "r", 5)


@given(
    st.lists(
        st.tuples(
            st.integers(1, 3), st.sampled_from(["add", "start", "drain", "undrain", "remove", "emptied"])
        )
    )
)
def test_at_least_one_node_remains_up_or_joining(events):
    nodes = {1: NodeRecord("UP"), 2: NodeRecord("UP")}
    store = _Store(nodes)
    registry = NodeRegistry(store, lambda: 7)
    for node, event in events:
        before = registry.all()
        try:
            registry.change(node, event)
        except KafkaError:
            assert registry.all() == before
        assert any(one.node_state in (NodeState.UP, NodeState.JOINING) for one in registry.all().values())


class _Store:
    """A fake metadata store with only the methods that `NodeRegistry` uses."""

    def __init__(self, nodes):
        self.records = {keys.cluster_node(number): (asdict(one), 1) for number, one in nodes.items()}

    def scan(self, prefix):
        return [
            (key, _Record(*found)) for key, found in sorted(self.records.items()) if key.startswith(prefix)
        ]

    def get(self, key):
        return _Record(*self.records[key]) if key in self.records else None

    def apply(self, ops):
        (put,) = ops
        assert put.expect == (self.records[put.key][1] if put.key in self.records else 0)
        self.records[put.key] = (put.value, put.expect + 1)
        return self

    lsn = 1


class _Record:
    def __init__(self, value, version):
        self.value, self.version = value, version


def test_node_records_are_converted_to_placement_views():
    nodes = {
        1: NodeRecord("UP", rack="a", since_ms=3),
        2: NodeRecord("DRAINING"),
        3: NodeRecord("LEAVING"),
        4: NodeRecord("JOINING"),
        5: NodeRecord("REMOVED"),
    }
    assert [(one.id, one.state, one.rack) for one in views(nodes, away=[])] == [
        (1, "up", "a"),
        (2, "draining", None),
        (3, "leaving", None),
    ]
    assert [one.state for one in views(nodes, away=[1, 2, 3])] == ["away", "away", "leaving"]


# -- the handler, on one simulated node with a fake view of three


class Placement:
    def forecast(self, nodes):
        metadata = RangeView("metadata", (1, 2, 3), 1, frozenset({1, 2}), is_metadata=True)
        return decide(views(nodes, {3}), [metadata], Policy(), 0)


class View:
    node_id = 1

    has_peers = True

    def controller(self):
        return 1

    def brokers(self):
        return [Broker(number, f"n{number}", 9000 + number) for number in (1, 2, 3)]

    def down_nodes(self):
        return {3}

    def ranges(self):
        return [
            RangeStatus("metadata", (1, 2, 3), 1, 4, lag={2: 0, 3: 5_000}),
            RangeStatus("t 0-1", (1, 2, 3), 2, 6),
        ]

    def leadership(self, partition):
        return Leadership(1, 1, (1,), (1,))


@pytest.fixture
def world():
    """The handler's context is `world.context`: the node's store, and a fake view."""
    made = SimNode()
    made.context = SimpleNamespace(
        cluster=View(),
        placement=Placement(),
        range_changes=list,
        store=made.metadata_store,
        scheduler=made.scheduler,
        topics=made.topics,
        cluster_id=made.node.cluster_id,
    )
    registry = NodeRegistry(made.metadata_store, made.scheduler.now_ms)
    for number in (2, 3):
        registry.change(number, "found", address=f"n{number}:{9000 + number}")
    return made


def ask(world, request):
    told = []

    def deliver(_, buffers):
        frame = b"".join(buffers)
        told.append(private_api.decode_response(ApiKey.SEALOG_CLUSTER, frame[4:])[1])

    pacer = Pacer(world.scheduler, None, lambda _, step: step(), lambda: None)
    caller = Caller(ANONYMOUS, "sim")
    call = Call(ApiKey.SEALOG_CLUSTER, 0, 1, "sim", caller, deliver, lambda reason: None, pacer, pacer.meter)
    handler.handle(world.context, call, request)
    world.scheduler.run_until(lambda: bool(told))
    return told[0]


def test_status_lists_nodes_and_ranges(world):
    found = ask(world, Status())
    assert [(one.id, one.state, one.away) for one in found.nodes] == [
        (1, "UP", False),
        (2, "UP", False),
        (3, "UP", True),
    ]
    assert found.ranges[0] == Range(
        name="metadata", replicas=(1, 2, 3), leader=1, epoch=4, lag={2: 0, 3: 5_000}
    )
    assert found.plan == ("nothing to move: every range is where it should be",)


def test_add_drain_and_remove_survive_power_cut(world):
    assert ask(world, Remove(node=3)).changed
    assert "node 3 is leaving" in ask(world, Add(node=4, peer="n4:1", rack="r")).message
    registry = NodeRegistry(world.metadata_store, world.scheduler.now_ms)
    registry.change(3, "emptied")
    assert "its id cannot be reused" in ask(world, Add(node=3, peer="n3:1")).message
    assert ask(world, Add(node=4, peer="n4:1", rack="r")).changed
    assert not ask(world, Add(node=4, peer="n4:1", rack="r")).changed
    dry = ask(world, Drain(node=1, dry_run=True))
    assert dry.plan[0] == "metadata: move the leader from node 1 to node 2: node 1 is draining"
    assert not dry.changed
    assert ask(world, Drain(node=1)).changed
    assert ask(world, Drain(node=1, undo=True)).changed
    world.cut_power()
    registry = NodeRegistry(world.metadata_store, world.scheduler.now_ms)
    states = {number: one.node_state.value for number, one in registry.all().items()}
    assert states == {1: "UP", 2: "UP", 3: "REMOVED", 4: "JOINING"}
    assert registry.all()[4].rack == "r"


@pytest.mark.parametrize(
    ("request_", "said"),
    [
        (Drain(node=9), "the node is not known: drain is not possible"),
        (Add(node=1, peer="x:1"), "the node is up: add is not possible"),
        (Drain(node=1, undo=True, dry_run=True), None),
    ],
)
def test_impossible_change_is_refused_with_a_reason(world, request_, said):
    found = ask(world, request_)
    assert (found.message, found.error) == (said, int(ErrorCode.invalid_request) if said else 0)


# -- the commands


class Server(threading.Thread):
    """A fake broker that serves one connection at a time. It closes the connection if `answer` returns None."""

    def __init__(self, answer, api=ApiKey.SEALOG_CLUSTER):
        super().__init__(daemon=True)
        self.api = api
        self.socket = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.socket.getsockname()[1]}"
        self.answer = answer
        self.start()

    def run(self):
        while True:
            try:
                connection, _ = self.socket.accept()
            except OSError:
                return
            with connection, connection.makefile("rb") as stream:
                while head := stream.read(4):
                    frame = stream.read(int.from_bytes(head, "big"))
                    if int.from_bytes(frame[:2], "big") != self.api:
                        break  # The command is probing why its connection was closed.
                    correlation_id = int.from_bytes(frame[4:8], "big")
                    name = int.from_bytes(frame[8:10], "big")
                    request = private_api.decode_request(self.api, frame[10 + name :])
                    response = self.answer(request)
                    if response is None:
                        break
                    connection.sendall(private_api.encode_response(correlation_id, response))


def run(server, *words):
    return CliRunner().invoke(main, ["cluster", *words, "--bootstrap-server", server.address])


def test_commands_send_the_change_and_print_its_plan():
    asked = []

    def controller(request):
        asked.append(request)
        return Response(changed=True, plan=("metadata: move ...",))

    here = Server(controller)
    assert run(here, "drain", "3").output == "node 3 is being drained\n  metadata: move ...\n"
    assert run(here, "drain", "3", "--undo").output.startswith("node 3 is no longer drained")
    assert run(here, "add", "4", "--peer", "h:1", "--rack", "r", "--no-wait").output.startswith(
        "node 4 may start"
    )
    assert run(here, "remove", "3", "--no-wait", "--yes").output.startswith("node 3 is leaving")
    assert asked[0] == Drain(node=3)
    assert asked[2:] == [Add(node=4, peer="h:1", rack="r"), Remove(node=3)]
    assert run(here, "remove", "3", "--cancel").output.startswith("node 3 stays in the cluster")
    assert asked[-1] == Remove(node=3, cancel=True)
    refusal = Response(error=int(ErrorCode.invalid_request), message="no such node")
    refused = run(Server(lambda request: refusal), "drain", "3")
    assert (refused.exit_code, refused.output) == (1, "Error: no such node (INVALID_REQUEST)\n")


def test_progress_is_followed_through_another_node_when_the_first_is_gone():
    last = Server(
        lambda request: Response(ranges=(Range(name="metadata", replicas=(2,), leader=2, epoch=1),))
    )
    nodes = Node(id=1), Node(id=2, address=last.address)
    answers = iter([Response(changed=True), Response(nodes=nodes)])
    assert run(Server(lambda request: next(answers, None)), "remove", "1", "--yes").output.splitlines() == [
        "node 1 is leaving",
        "  node 1 is being removed",
        "  node 1 is removed: the cluster has 1 node. Its process exits by itself",
    ]


def test_command_retries_closed_connection_until_timeout(monkeypatch):
    answers = iter([None, None, Response(changed=True)])
    server = Server(lambda request: next(answers))
    assert run(server, "drain", "3").output == "node 3 is being drained\n"
    monkeypatch.setattr(connect, "RETRY_S", 0.5)
    given_up = run(Server(lambda request: None), "drain", "3")
    assert given_up.exit_code == 3
    assert "the broker closed the connection" in given_up.output


def test_split_into_is_not_applied_twice_when_its_response_is_lost():
    starts = {0}

    def controller(request):
        is_new = isinstance(request, layouts.Split) and not starts >= set(request.at)
        if is_new:
            starts.update(request.at)
            return None  # The controller is deposed before it answers.
        return layouts.Response(ranges=tuple((a, b - 1) for a, b in pairwise([*sorted(starts), 8])))

    server = Server(controller, ApiKey.SEALOG_LAYOUT)
    result = CliRunner().invoke(main, ["split", "t", "--into", "2", "-b", server.address])
    assert result.output.endswith(": 0-3, 4-7\n")


def test_single_broker_shows_status_and_refuses_changes(tmp_path):
    with BrokerProcess(tmp_path / "data") as server:
        shown = run(server, "status").output
        assert re.search(r"1 node, \d ranges?, the controller is node 1", shown)
        assert server.address in shown
        refused = run(server, "drain", "1")
    assert refused.exit_code == 1
    assert "restart it with --peers" in refused.output
