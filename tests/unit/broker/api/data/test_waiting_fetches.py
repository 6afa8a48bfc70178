"""A Fetch that waits keeps nothing on the node once its connection is gone."""

from __future__ import annotations

import gc
import weakref
from unittest.mock import patch

import pytest

from tests.support.sim.node import SimNode
from tests.support.sim.producer import create_topic
from wire.apis import ApiKey

FOR_EVER_MS = (1 << 31) - 1


def start_fetch(node: SimNode, **fields):
    client = node.client()
    topics = [{"topic": "t", "partitions": [{"partition": 0, "partition_max_bytes": 1 << 20}]}]
    client.send(ApiKey.FETCH, 11, max_wait=FOR_EVER_MS, min_bytes=1, topics=topics, **fields)
    node.scheduler.advance(50)
    assert not client.answers
    return client


@pytest.fixture
def node():
    node = SimNode()
    create_topic(node.client(), "t", 1)
    return node


@pytest.mark.parametrize("session_epoch", [-1, 0], ids=["without a session", "in a session"])
def test_closed_connection_ends_the_wait(node, session_epoch):
    client = start_fetch(node, session_epoch=session_epoch)
    client.session.lost()
    session = weakref.ref(client.session)
    del client
    node.scheduler.advance(50)
    gc.collect()
    assert session() is None


def test_closed_connection_ends_the_polling_of_a_new_leader(node):
    with patch.object(node.member.view, "has_committed_in_term", return_value=False) as asked:
        start_fetch(node).session.lost()
        asked.reset_mock()
        node.scheduler.advance(50)
    assert not asked.called
