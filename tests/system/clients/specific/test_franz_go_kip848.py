"""Reruns the group scenarios with franz-go's opt-in ServerSideBalancer, which uses the KIP-848 protocol.

A static member cannot rejoin before its session expires: franz-go 1.22.3 leaves with epoch -2 and no instance id,
which
Apache Kafka rejects too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.support.raw.kafka import RawKafka
from tests.system.clients.adapters.adapter_base import READ_COMMITTED, Consumer
from tests.system.clients.adapters.adapter_go import FranzGo
from tests.system.clients.features import shows
from tests.system.clients.fixtures import Broker, Opened
from tests.system.clients.test_client_groups import (
    settle,
    test_committed_offsets_resume,
    test_members_share_partitions_and_the_remaining_one_gets_all,
)

__all__ = (
    "test_committed_offsets_resume",
    "test_members_share_partitions_and_the_remaining_one_gets_all",
)


class NewProtocol(FranzGo):
    """The KIP-848 variant of franz-go. It shares the driver of the other franz-go clients."""

    shows = "groups of KIP-848"

    def consumer(
        self,
        *,
        isolation: str = READ_COMMITTED,
        group: str | None = None,
        instance_id: str | None = None,
        session_timeout_ms: int = 10_000,
        max_wait_ms: int = 100,
        **more: object,
    ) -> Consumer:
        return super().consumer(
            isolation=isolation,
            group=group,
            instance_id=instance_id,
            session_timeout_ms=session_timeout_ms,
            max_wait_ms=max_wait_ms,
            group_protocol="consumer",
            **more,
        )


@pytest.fixture
def clients(broker: Broker) -> Iterator[Opened]:
    with ExitStack() as stack:
        yield Opened(NewProtocol(broker.bootstrap), stack)


@shows("groups of KIP-848")
def test_the_group_uses_the_consumer_protocol(
    clients: Opened, raw: RawKafka, topic: Callable[..., str], unique: Callable[[str], str]
) -> None:
    name, group = topic(partitions=2), unique("group")
    member = clients.consumer(group=group)
    member.subscribe(name)
    settle([member], [2])
    found = raw.call("consumer_group_describe", 1, group_ids=[group]).groups[0]
    assert (found.group_state, found.assignor_name, len(found.members)) == ("Stable", "uniform", 1)
