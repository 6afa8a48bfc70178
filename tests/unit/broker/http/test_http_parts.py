"""The parts of the admin listener that need no running broker."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from types import SimpleNamespace

import pytest

from broker.config.sources import ConfigError
from broker.http import listener, metrics
from broker.http.payloads import PREVIEW_BYTES, Payload, payload
from broker.security.visibility import UNRESTRICTED
from tests.support.sim.node import SimNode
from wire.apis import ApiKey


def test_a_taken_default_port_is_replaced_but_a_chosen_one_is_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        monkeypatch.setattr(listener, "DEFAULT_ADMIN_LISTEN", address)
        with listener.bind(None) as other:
            assert other.getsockname() != taken.getsockname()
        with pytest.raises(ConfigError, match=f"cannot listen on {address}"):
            listener.bind(address)
    assert listener.bind("off") is None


def test_starting_a_broker_imports_no_http_library() -> None:
    program = (
        "import sys; sys.modules['hypothesis'] = None; import broker.app.serve\n"
        "print({'aiohttp', 'prometheus_client', 'rich'} & sys.modules.keys())"
    )
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stdout == "set()\n"


def test_payloads_are_text_where_possible_and_bounded() -> None:
    assert payload(None) is None
    assert payload("é".encode()) == Payload("text", "é", 2, False)
    assert payload(b"\xff") == Payload("base64", "/w==", 1, False)
    assert payload(b"\0") == Payload("base64", "AA==", 1, False)
    cut_inside_a_character = b"x" * (PREVIEW_BYTES - 1) + "é".encode()
    assert payload(cut_inside_a_character) == Payload(
        "text", "x" * (PREVIEW_BYTES - 1), PREVIEW_BYTES + 1, True
    )


def test_topics_beyond_the_label_limit_are_summed_and_keep_their_label(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(metrics, "MAX_TOPIC_LABELS", 2)
    world = SimNode()

    def create(*names: str) -> None:
        topics = [{"name": name, "num_partitions": 1, "replication_factor": 1} for name in names]
        world.client().ask(ApiKey.CREATE_TOPICS, 7, topics=topics, timeout=30_000)
        for name in names:
            world.node.topics.get(name).partitions[0].bytes_in = 5

    async def scrape_twice() -> object:
        exporter = metrics.Exporter(SimpleNamespace(monitor=world.node.monitor))
        exporter.close()
        create("x", "y")
        list(exporter._topics(UNRESTRICTED))
        create("a", "b")
        return dict(exporter._topics(UNRESTRICTED))["topic_received_bytes_total"]

    assert asyncio.run(scrape_twice()) == {("x",): 5, ("y",): 5, ("(other)",): 10}
