"""What operators are shown when a transaction is open."""

from __future__ import annotations

from unittest.mock import patch

from click.testing import CliRunner, Result

from broker.cli import connect
from broker.cli.main import main
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic
from wire.errors import ErrorCode


class Scene:
    """A single broker. It is also the command's `Transport`."""

    def __init__(self) -> None:
        self.world = SimNode(transaction_stuck_ms=30_000)

    async def exchange(self, address: str, frame: bytes) -> bytes:
        client, received = self.world.client(), bytearray()
        client.write = lambda buffers: received.extend(b"".join(buffers))
        client.session.received(frame)
        self.world.scheduler.run_until(lambda: bool(received))
        return bytes(received[4:])

    def close(self) -> None:
        pass

    def sealog(self, line: str) -> Result:
        with patch.object(connect, "TcpTransport", lambda _: self):
            return CliRunner().invoke(main, line.split(), catch_exceptions=False)


def test_only_the_stuck_transaction_is_flagged() -> None:
    scene = Scene()
    for name, age_ms in (("old", 40_000), ("young", 540)):
        create_topic(scene.world.client(), name)
        assert scene.sealog(f"group seek {name} -t {name} --to start -y").exit_code == 0
        producer = Producer(scene.world.client(), name)
        assert producer.init() is ErrorCode.none
        assert producer.send(name, {0: [b"x"]}) == {0: ErrorCode.none}
        scene.world.scheduler.advance(age_ms)
    _, old, young = scene.sealog("topic list").output.splitlines()
    assert "stuck transaction" in old
    assert "healthy" in young
    assert ["stuck" in line for line in scene.sealog("txn list").output.splitlines()] == [False, True, False]
    for name, is_stuck in (("old", True), ("young", False)):
        why = scene.sealog(f"txn why {name}")
        assert "HELD-BACK" in why.output
        assert (why.exit_code, "txn abort" in why.output) == (is_stuck, is_stuck)
        assert ("holds this group back" in scene.sealog(f"group describe {name}").output) == is_stuck
