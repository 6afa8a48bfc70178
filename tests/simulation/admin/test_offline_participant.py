"""A commit waits for a one-replica topic whose node is down, and holds back the readers of a healthy topic (T3)."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from click.testing import CliRunner

from broker.cli import connect
from broker.cli.main import main
from tests.support.sim.deployment import Deployment
from tests.support.sim.producer import Producer, read_all
from wire.errors import ErrorCode

OK = ErrorCode.none
TIMEOUT_MS = 10_000
DOWN = 2


class Scene(Deployment):
    """Three nodes with such a commit. It is also the command's `Transport`."""

    def __init__(self, *, v2: bool = True, **config: int) -> None:
        super().__init__(3, **config)
        assert (
            self.create("healthy", assignment=[[0, 1, DOWN]])
            is self.create("offline", assignment=[[DOWN]])
            is OK
        )
        self.cluster.whole()
        self.cluster.move_coordinator("x", 0)
        self.producer = Producer(self.client(0), "x", v2=v2, timeout_ms=TIMEOUT_MS)
        assert self.producer.init() is OK
        self.write("healthy", b"held")
        self.write("offline", b"held")
        self.advance(300)
        self.cluster.cut_power(DOWN)
        self.commit = self.producer.end_request(True)
        self.advance(4_000)

    def write(self, topic: str, value: bytes) -> None:
        producer, coordinator = self.producer, self.producer.client
        assert producer.v2 or producer.add(topic, [0]) is OK
        producer.client = self.leader(0, topic)
        assert producer.send(topic, {0: [value]}, add=False) == {0: OK}
        producer.client = coordinator

    def read(self, topic: str) -> tuple[list[bytes], int]:
        return read_all(self.leader(0, topic), topic)

    async def exchange(self, address: str, frame: bytes) -> bytes:
        nodes = {"{}:{}".format(*member.advertised): node for node, member in self.cluster.members.items()}
        client, received = self.client(nodes.get(address, 0)), bytearray()
        client.write = lambda buffers: received.extend(b"".join(buffers))
        client.session.received(frame)
        self.cluster.run_until(lambda: received)
        return bytes(received[4:])

    def close(self) -> None:
        pass

    def txn(self, *arguments: str) -> str:
        with patch.object(connect, "TcpTransport", lambda _: self):
            return CliRunner().invoke(main, ["txn", *arguments], catch_exceptions=False).output


@pytest.mark.parametrize("v2", [False, True], ids=["v1", "v2"])
@pytest.mark.parametrize("by", ["timeout", "administrator"])
def test_the_commit_is_aborted_and_the_healthy_topic_goes_on(by: str, v2: bool) -> None:
    scene = Scene(v2=v2)
    producer = scene.producer
    assert scene.read("healthy") == ([], 0)
    assert "waits for partition offline-0." in scene.txn("why", "healthy")
    if by == "timeout":
        scene.advance(TIMEOUT_MS - 3_500)
    else:
        assert "Aborted the transaction of x" in scene.txn("abort", "x", "--yes")
    assert producer.client.answers[scene.commit].error_code is ErrorCode.producer_fenced
    assert producer.init() is OK
    scene.write("healthy", b"next")
    assert producer.end() is OK
    assert scene.read("healthy") == ([b"next"], 2)
    scene.cluster.heal()
    scene.advance(5_000)
    assert scene.read("offline") == ([], 1)


@pytest.mark.parametrize("reason", ["it is durable", "an earlier coordinator"])
def test_a_commit_that_must_wait_says_for_what(reason: str) -> None:
    scene = Scene(durable_transaction_threshold_ms=1_000 if "durable" in reason else 60_000)
    if "coordinator" in reason:
        scene.cluster.move_coordinator("x", 1)
    scene.advance(TIMEOUT_MS)
    for output in (scene.txn("why", "healthy"), scene.txn("abort", "x", "--yes")):
        assert "waits for partition offline-0" in output
        assert f"cannot be aborted, because {reason}" in output
    scene.cluster.heal()
    scene.advance(5_000)
    # The node has lost power, so only a durable transaction gets its yes.
    assert scene.read("healthy") == scene.read("offline") == ([b"held"] if "durable" in reason else [], 1)
