"""Requests that are forwarded to the leader get its response, or fail quickly if there is no leader."""

from __future__ import annotations

import asyncio
import time
from unittest.mock import patch

import pytest

from broker.api.forwarding import forward
from broker.api.table import HANDLERS, PERMISSIONS
from broker.config.broker_config import BrokerConfig
from broker.net.forwarding_client import LeaderRelay
from broker.security.access import AccessControl
from tests.simulation.cluster.harness.sim_ranges import Relay, SimRanges
from tests.support.sim.loop import SimScheduler
from tests.support.sim.node import SimClient
from wire.apis import ApiKey
from wire.errors import ErrorCode

FRAME = (3).to_bytes(4, "big") + b"ask"
ANSWER = (6).to_bytes(4, "big") + b"answer"
SOON_S = 4.0
"""Generous enough for a loaded machine, and shorter than the default timeouts of clients."""


class Leader:
    """A server that either responds to each frame or reads it and stays silent."""

    def __init__(self, *, hangs=False):
        self.hangs = hangs
        self.connections = 0
        self.asked = asyncio.Event()

    async def _serve(self, reader, writer):
        self.connections += 1
        try:
            while await reader.readexactly(len(FRAME)):
                self.asked.set()
                if not self.hangs:
                    writer.write(ANSWER)
        except asyncio.IncompleteReadError:
            writer.close()

    async def start(self):
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return self.server.sockets[0].getsockname()[1]


def connect(port):
    """In these tests a node's id is its port."""
    return asyncio.open_connection("127.0.0.1", port)


def ask(relay):
    told = asyncio.get_running_loop().create_future()
    relay.ask(FRAME, told.set_result)
    return told


async def test_responses_return_over_one_connection():
    leader = Leader()
    address = await leader.start()
    relay = LeaderRelay(lambda: address, connect)
    assert [await ask(relay) for _ in range(3)] == [ANSWER] * 3
    assert leader.connections == 1
    relay.close()


async def test_request_fails_quickly_without_a_leader():
    relay = LeaderRelay(lambda: None, connect)
    began = time.monotonic()
    assert await ask(relay) is None
    assert time.monotonic() - began < SOON_S
    relay.close()


@pytest.mark.parametrize("next_leader", [None, 1])
async def test_hanging_request_fails_when_its_node_loses_leadership(next_leader):
    """A suspended process neither responds nor closes its connections. The new leader may or may not be known."""

    leader = Leader(hangs=True)
    known = await leader.start()
    relay = LeaderRelay(lambda: known, connect)
    told = ask(relay)
    await leader.asked.wait()
    done, _ = await asyncio.wait({told}, timeout=0.7)
    assert not done, "the request waits while that node leads"
    known = next_leader
    assert await asyncio.wait_for(told, SOON_S) is None
    relay.close()


async def test_request_goes_to_a_leader_that_is_elected_while_it_waits():
    address = await Leader().start()
    known = None
    relay = LeaderRelay(lambda: known, connect)
    told = ask(relay)
    await asyncio.sleep(0)
    known = address
    assert await asyncio.wait_for(told, SOON_S) == ANSWER
    relay.close()


# -- errors that clients get when there is no leader


class NoLeader:
    def ask(self, frame, done):
        done(None)


class OfAnother:
    """A stub node that forwards every request to another node."""

    def __init__(self, scheduler):
        self.scheduler, self.config, self.cluster = scheduler, BrokerConfig(), None
        self.access = AccessControl(self.config, scheduler)
        self.permissions = PERMISSIONS
        self.handlers = {key: lambda _, call, request: forward(NoLeader(), call, request) for key in HANDLERS}


def client_of_another():
    scheduler = SimScheduler()
    return SimClient(OfAnother(scheduler), scheduler)


TRANSACTION = {"transactional_id": "p", "producer_id": 7, "producer_epoch": 1}
TOPICS = ({"name": "t", "partitions": (0, 3)},)
OFFSETS = (
    {
        "name": "t",
        "partitions": (
            {
                "partition_index": 3,
                "committed_offset": 1,
                "committed_leader_epoch": -1,
                "committed_metadata": "",
            },
        ),
    },
)
ADD_OF_OLD = {f"v3_and_below_{name}": value for name, value in (TRANSACTION | {"topics": TOPICS}).items()}
OFFSETS_SENT = TRANSACTION | {
    "group_id": "g",
    "generation_id": -1,
    "member_id": "",
    "group_instance_id": None,
    "topics": OFFSETS,
}


@pytest.mark.parametrize(
    ("key", "version", "fields", "code_of"),
    [
        (ApiKey.END_TXN, 3, TRANSACTION | {"committed": True}, lambda answer: answer.error_code),
        (ApiKey.END_TXN, 5, TRANSACTION | {"committed": True}, lambda answer: answer.error_code),
        (
            ApiKey.INIT_PRODUCER_ID,
            4,
            TRANSACTION | {"transaction_timeout": 1000},
            lambda answer: answer.error_code,
        ),
        (ApiKey.ADD_OFFSETS_TO_TXN, 3, TRANSACTION | {"group_id": "g"}, lambda answer: answer.error_code),
        (
            ApiKey.ADD_PARTITIONS_TO_TXN,
            3,
            ADD_OF_OLD,
            lambda answer: (
                answer.results_by_topic_v3_and_below[0].results_by_partition[1].partition_error_code
            ),
        ),
        (
            ApiKey.ADD_PARTITIONS_TO_TXN,
            4,
            {"transactions": (TRANSACTION | {"verify_only": False, "topics": TOPICS},)},
            lambda answer: (
                answer.results_by_transaction[0].topic_results[0].results_by_partition[1].partition_error_code
            ),
        ),
        (
            ApiKey.TXN_OFFSET_COMMIT,
            3,
            OFFSETS_SENT,
            lambda answer: answer.topics[0].partitions[0].error_code,
        ),
    ],
)
def test_transactional_requests_get_not_coordinator(key, version, fields, code_of):
    """They are never forwarded, because librdkafka looks for a new coordinator only on this error."""
    cluster = SimRanges(1, coordinator_shards=1)
    other = (cluster.coordinator_of("p").node_id + 1) % 3
    assert code_of(cluster.ask(other, key, version, **fields)) is ErrorCode.not_coordinator


def test_request_for_the_controller_closes_the_connection_so_the_client_tries_another():
    client = client_of_another()
    client.send(ApiKey.METADATA, 9, topics=None)
    assert client.closed


def test_forwarded_requests_of_a_connection_take_effect_in_order():
    """Each has its own tunnel, so a later one could reach the controller first."""
    cluster = SimRanges(1)
    cluster.create_topic("t", 1)
    controller = cluster.controller()
    client = cluster.client((controller.node_id + 1) % 3)
    delays_ms = [20, 1]

    def ask(relay, frame, done):
        cluster.scheduler.call_later(delays_ms.pop(0), relay._ask, frame, done)

    with patch.object(Relay, "ask", ask):
        for value in ("1000000", "2000000"):
            configs = [{"name": "retention.ms", "value": value}]
            resources = [{"resource_type": 2, "resource_name": "t", "configs": configs}]
            last = client.send(ApiKey.ALTER_CONFIGS, 2, resources=resources)
        client.wait(last)
    assert controller.topics.get("t").config == {"retention.ms": "2000000"}
