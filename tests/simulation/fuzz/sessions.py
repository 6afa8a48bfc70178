"""Sends random requests to a simulated broker.

No request may cause an unexpected exception in a handler or callback, produce a response that its schema cannot
decode, stop the broker from serving other clients, or leave a data directory that cannot be opened.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

from broker.net.session import Session
from tests.simulation.fuzz import random_requests
from tests.simulation.fuzz.data_folder import SETTINGS
from tests.support.sim.node import SimClient, SimNode, batch
from tests.support.sim.producer import Producer, create_topic, fetch_one, produce_fields
from wire import codec
from wire.apis import APIS, ApiKey
from wire.codec.header import parse_request_header
from wire.errors import ErrorCode


class Fault(AssertionError):
    """The broker raised an unexpected exception."""


def world() -> SimNode:
    made = SimNode(seed=5, flush_delay_ms=0.5, **SETTINGS)
    client = made.client()
    create_topic(client, "t", 3)
    create_topic(client, "c", 1, **{"cleanup.policy": "compact"})
    create_topic(client, "probe", 1)
    for number in range(2):
        producer = Producer(client, f"tx-{number}")
        producer.init()
        producer.send("t", {number: [b"one"]})
        producer.end(number == 0)
    return made


class FuzzClient(SimClient):
    """A client that decodes every response and fails on internal broker errors."""

    def __init__(self, made: SimNode) -> None:
        super().__init__(made.node, made.scheduler)
        self.session = Session(made.node, self, "fuzz", on_fault=self._fault)

    @staticmethod
    def _fault() -> None:
        raise Fault("a request failed with an unexpected exception")

    def write(self, buffers: Sequence[Any]) -> None:
        try:
            super().write(buffers)
        except codec.MalformedRequest as error:
            # kio cannot read the -1 that Kafka answers for a transaction that has not begun.
            if "negative timestamp" not in str(error):
                raise
            self.close()


def send(client: SimClient, chance: random.Random) -> None:
    """One random request."""
    client._correlation_id += 1
    key, version, frame = random_requests.request(chance, client._correlation_id)
    acks_zero = key == ApiKey.PRODUCE and _acks(frame, version) == 0
    if not acks_zero:
        client._asked.append((key, version, client._correlation_id))
    try:
        client.session.received(frame)
    except Fault as fault:
        raise Fault(f"{APIS[key].name} v{version}: {frame.hex()}") from (fault.__context__ or fault)


def _acks(frame: bytes, version: int) -> int:
    body = memoryview(frame)[4:]
    message = codec.decode_request(ApiKey.PRODUCE, version, body[parse_request_header(body).size_bytes :])
    return int(message.acks)


def probe(made: SimNode) -> None:
    """Check that the broker still serves a normal client correctly."""
    client = made.client()
    answer = client.ask(ApiKey.PRODUCE, 9, **produce_fields("probe", {0: batch(b"probe")}))
    one = answer.responses[0].partition_responses[0]
    if made.node.topics.get("probe") is None or one.error_code is not ErrorCode.none:
        # A random request may have deleted the topic or exhausted a limit. An error response is fine then.
        return
    got = fetch_one(client, "probe", one.base_offset)
    assert got.error_code is ErrorCode.none, got
    assert b"probe" in bytes(got.records)


def run(chance: random.Random) -> None:
    """Send random requests from several clients, probe the broker, and often restart it."""
    made = world()
    clients = [FuzzClient(made) for _ in range(2)]
    for _ in range(chance.choice((5, 20, 40))):
        at = chance.randrange(len(clients))
        if clients[at].closed:
            clients[at] = FuzzClient(made)
        send(clients[at], chance)
        if chance.random() < 0.3:
            made.scheduler.advance(chance.choice((1, 50, 600)))
    made.scheduler.advance(chance.choice((100, 70_000)))
    probe(made)
    how = chance.random()
    if how < 0.5:
        made.kill()
    elif how < 0.7:
        made.cut_power()
    elif how < 0.9:
        made.restart()
    probe(made)
