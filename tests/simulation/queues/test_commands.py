"""`sealog queue` against simulated brokers."""

from __future__ import annotations

import pytest

from tests.simulation.backup.site import Site
from tests.simulation.queues.scene import OK, Consumer, Scene, Worker
from tests.support.raw.share import REJECT, RELEASE


@pytest.mark.parametrize("size", [1, 3])
def test_a_queue_from_its_creation_to_its_deletion(size: int) -> None:
    site = Site(size)
    scene = Scene(site)
    scene.put(5, 5)
    assert (
        "'dlq.'" in site.sealog("queue", "create", "q", "-t", "t", "--dead-letters", "x", exit_code=1).output
    )
    assert site.json("queue", "list") == []
    site.sealog("queue", "create", "q", "-t", "t", "--dead-letters", "dlq.t")
    assert "already exists" in site.sealog("queue", "create", "q", "-t", "t", exit_code=1).output
    site.sealog("queue", "alter", "q", "-c", "share.record.lock.duration.ms=60000")
    consumer, worker = Consumer(scene), Worker(scene)
    consumer.fetch(5)
    assert worker.acknowledge(0) is worker.end() is consumer.acknowledge({1: REJECT, 2: RELEASE}) is OK
    assert consumer.fetch(1) == {2: 2}
    assert worker.acknowledge(0) is not OK
    worker.end(commit=False)
    scene.advance(3_000)

    assert (
        " ".join(site.sealog("queue", "list").output.splitlines()[1].split()) == "q exactly-once 1 8 3 1 1 0"
    )
    described = site.sealog("queue", "describe", "q").output
    assert "locked for 1m00s, and goes to dlq.t after 5 deliveries" in described
    assert "t-0: offset 0 is already acknowledged" in described
    assert site.json("group", "list") == []
    assert "has members" in site.sealog("queue", "reset", "q", "--to", "end", "-y", exit_code=1).output
    consumer.close()
    site.sealog("queue", "reset", "q", "--to", "end", "--dry-run")
    assert scene.progress() == (2, 8)
    site.sealog("queue", "reset", "q", "--to", "7", "-p", "0", "-y")
    assert scene.progress() == (7, 3)
    site.sealog("queue", "delete", "q", "-y")
    assert "does not exist" in site.sealog("queue", "describe", "q", exit_code=1).output


def test_a_consumer_group_does_not_become_a_queue() -> None:
    site = Site(1)
    site.add_topic("t")
    site.sealog("group", "seek", "g", "-t", "t", "--to", "start", "-y")
    assert "not a share group" in site.sealog("queue", "create", "g", "-t", "t", exit_code=1).output
    assert "g" not in site.node(0).settings.groups
