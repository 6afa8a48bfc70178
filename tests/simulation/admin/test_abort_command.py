"""`sealog txn abort` reports an abort only if the transaction was aborted, whatever happens while it runs."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import patch

import pytest
from click.testing import CliRunner, Result

from broker.cli import connect
from broker.cli.main import main
from tests.support.sim.node import SimNode
from tests.support.sim.producer import Producer, create_topic, read_all
from txn.core import stats
from wire.admin import multi_producer
from wire.apis import ApiKey
from wire.errors import ErrorCode

NAME = "sink#0"


class Scene:
    """A single broker with an open transaction. It is also the command's `Transport`."""

    def __init__(self) -> None:
        self.world = SimNode()
        create_topic(self.world.client(), "t")
        self.producer = self.begin(NAME)
        self._before: dict[int, Callable[[], None]] = {}

    def begin(self, name: str) -> Producer:
        producer = Producer(self.world.client(), name)
        assert producer.init() is ErrorCode.none
        assert producer.send("t", {0: [name.encode()]}) == {0: ErrorCode.none}
        return producer

    async def exchange(self, address: str, frame: bytes) -> bytes:
        self._before.pop(int.from_bytes(frame[4:6]), lambda: None)()
        client, received = self.world.client(), bytearray()
        client.write = lambda buffers: received.extend(b"".join(buffers))
        client.session.received(frame)
        self.world.scheduler.run_until(lambda: bool(received))
        return bytes(received[4:])

    def close(self) -> None:
        pass

    def abort(self, before: dict[int, Callable[[], None]]) -> Result:
        """Run the command. `before` has an action to run before the first request of an API."""
        self._before = before
        with patch.object(connect, "TcpTransport", lambda _: self):
            result = CliRunner().invoke(main, ["txn", "abort", NAME, "--yes"], catch_exceptions=False)
        assert not before
        return result

    def is_visible(self) -> bool:
        return NAME.encode() in read_all(self.world.client(), "t")[0]


@pytest.mark.parametrize(
    "request_key", [ApiKey.LIST_OFFSETS, ApiKey.WRITE_TXN_MARKERS], ids=lambda key: key.name
)
@pytest.mark.parametrize(
    ("then", "message"),
    [("nothing", "committed before"), ("restart", "may have committed"), ("commits", "may have committed")],
)
def test_a_commit_that_overtakes_the_abort_is_not_reported_as_an_abort(
    monkeypatch: pytest.MonkeyPatch, request_key: ApiKey, then: str, message: str
) -> None:
    monkeypatch.setattr(stats, "RECENT_COMMITS", 1)
    scene = Scene()

    def commit() -> None:
        assert scene.producer.end() is ErrorCode.none
        if then == "restart":
            scene.world.scheduler.advance(1_000)  # The transaction's record is deleted meanwhile.
            scene.world.kill()
        elif then == "commits":
            assert scene.begin("other").end() is ErrorCode.none

    result = scene.abort({request_key: commit})
    assert scene.is_visible()
    assert result.exit_code == 1, result.output
    assert message in result.output


def test_an_open_transaction_is_aborted() -> None:
    scene = Scene()
    assert scene.abort({}).output == f"Aborted the transaction of {NAME}.\n"
    assert not scene.is_visible()


@pytest.mark.parametrize("commits", [False, True])
def test_the_abort_of_a_member_needs_no_recent_outcome(
    monkeypatch: pytest.MonkeyPatch, commits: bool
) -> None:
    """An attempt can have more members than a coordinator keeps outcomes."""
    monkeypatch.setattr(stats, "RECENT_COMMITS", 0)
    monkeypatch.setattr(stats, "RECENT_ABORTS", 0)
    scene = Scene()
    client = scene.world.client()
    attempt = {"sink": "sink", "batch": 7, "attempt": "first"}
    member = multi_producer.Member(NAME, scene.producer.producer_id, scene.producer.epoch)

    def ask(request: multi_producer.Request) -> None:
        response = client.wait(client.send_private(ApiKey.SEALOG_MULTI_PRODUCER, request))
        assert response.error_code is ErrorCode.none

    ask(multi_producer.Enlist(**attempt, member=member, timeout_ms=60_000))
    assert scene.producer.end() is ErrorCode.none
    commit = {ApiKey.SEALOG_MULTI_PRODUCER: lambda: ask(multi_producer.Commit(**attempt, members=(member,)))}
    result = scene.abort(commit if commits else {})
    assert (result.exit_code, scene.is_visible()) == (int(commits), commits), result.output
