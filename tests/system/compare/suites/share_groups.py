"""Comparison cases for share groups (KIP-932): membership, sessions, acknowledgements and offsets."""

import time
from collections.abc import Mapping
from typing import Any
from uuid import UUID

from tests.support.raw.share import ACCEPT, REJECT, RELEASE, RENEW, group_settings, share_topics
from tests.system.compare.cases import case, served
from tests.system.compare.side import HANG_S, Side
from tests.system.compare.suites.consumer_groups import subscribe
from tests.system.compare.suites.groups import commit, fetch_offsets, join

FIRST, SECOND = "AAAAAAAAAAAAAAAAAAAAAQ", "AAAAAAAAAAAAAAAAAAAAAg"


def beat(side: Side, member: str, epoch: int, topics: list[str] | None = None, **options: Any) -> Any:
    fields = {"group_id": side.name("group"), "member_id": member, "member_epoch": epoch, "rack_id": None}
    return side.call("share_group_heartbeat", 1, **fields | {"subscribed_topic_names": topics} | options)


def settled_member(side: Side, topic: str, member: str = FIRST) -> None:
    """Join, without recording it. Kafka assigns a topic only after it has initialised its state in the background."""
    recorded, deadline = len(side.steps), time.monotonic() + HANG_S
    answer = beat(side, member, 0, [topic])
    while not (answer.assignment and answer.assignment.topic_partitions):
        assert time.monotonic() < deadline, answer
        time.sleep(0.02)
        answer = beat(side, member, answer.member_epoch)
    del side.steps[recorded:]


def queue_with_records(side: Side, count: int) -> str:
    settings = group_settings(side.name("group"), {"share.auto.offset.reset": "earliest"})
    side.call("incremental_alter_configs", 1, **settings, validate_only=False)
    topic = side.topic()
    side.values(topic, *(b"%d" % number for number in range(count)))
    settled_member(side, topic)
    return topic


class Session:
    """A share session on a connection of its own."""

    def __init__(self, side: Side, version: int, topic: str, member: str = FIRST) -> None:
        self.side, self.version, self.topic_id, self.member = (
            side.another(),
            version,
            side.topics[topic],
            member,
        )
        self.epoch = 0

    def fetch(self, types: Mapping[int, int] | None = None, **options: Any) -> Any:
        limits = {
            "max_wait": 10_000,
            "min_bytes": 1,
            "max_records": 2,
            "batch_size": 500,
            "forgotten_topics_data": [],
        }
        return self._call("share_fetch", types or {}, limits | options)

    def acknowledge(self, types: Mapping[int, int], **options: Any) -> Any:
        return self._call("share_acknowledge", types, options)

    def _call(self, api: str, types: Mapping[int, int], options: dict[str, Any]) -> Any:
        fields = {
            "group_id": self.side.name("group"),
            "member_id": self.member,
            "share_session_epoch": self.epoch,
        }
        answer = self.side.call(
            api, self.version, **fields | {"topics": share_topics(self.topic_id, types)} | options
        )
        self.epoch += not answer.error_code
        return answer


def describe(side: Side, *groups: str) -> None:
    side.call("share_group_describe", 1, group_ids=list(groups), include_authorized_operations=True)


@case([1])
def share_members(side: Side, _: int) -> None:
    topic = side.topic(partitions=2)
    beat(side, FIRST, 5)
    beat(side, FIRST, -1)
    beat(side, FIRST, -2)
    beat(side, FIRST, 0)
    beat(side, FIRST, 0, [])
    beat(side, "", 0, [topic])
    beat(side, FIRST, 0, [topic], rack_id="")
    describe(side, side.name("group"), "")
    settled_member(side, topic)
    beat(side, FIRST, 99)
    beat(side, SECOND, 1)
    beat(side, SECOND, -1)
    describe(side, side.name("group"))
    side.call("list_groups", 5, states_filter=[], types_filter=["share"])
    side.call("delete_groups", 2, groups_names=[side.name("group")])
    beat(side, FIRST, -1)
    side.call("list_groups", 5, states_filter=[], types_filter=[])
    side.call("delete_groups", 2, groups_names=[side.name("group")])
    describe(side, side.name("group"))


@case([1])
def share_groups_among_others(side: Side, _: int) -> None:
    topic, group, other = side.topic(), side.name("group"), side.name("consumers")
    settled_member(side, topic)
    subscribe(side, 1, SECOND, topic)
    join(side, 5)
    commit(side, 9, topic, [0])
    fetch_offsets(side, 9, [(topic, [0])])
    side.call(
        "offset_delete", 0, group_id=group, topics=[{"name": topic, "partitions": [{"partition_index": 0}]}]
    )
    side.call("describe_groups", 6, groups=[group], include_authorized_operations=False)
    side.call("consumer_group_describe", 1, group_ids=[group], include_authorized_operations=False)
    subscribe(side, 1, SECOND, topic, group=other)
    beat(side, FIRST, 0, [topic], group_id=other)
    describe(side, other)


@case(served("share_fetch"))
def share_sessions(side: Side, version: int) -> None:
    session = Session(side, version, queue_with_records(side, 2))
    for epoch in (0, 1, -1):
        session.acknowledge({0: ACCEPT}, share_session_epoch=epoch)
        session.fetch({0: ACCEPT}, share_session_epoch=epoch)
    for invalid in ({"group_id": None}, {"member_id": ""}, {"member_id": "m" * 37}):
        session.fetch(**invalid)
    session.fetch()
    session.fetch(max_wait=0, topics=[])
    session.fetch(share_session_epoch=7)
    session.acknowledge({0: ACCEPT}, share_session_epoch=7)
    for unknown in (share_topics(UUID(int=77), {0: ACCEPT}), share_topics(session.topic_id, {0: ACCEPT}, 9)):
        session.acknowledge({}, topics=unknown)
    session.fetch(max_wait=0, topics=share_topics(UUID(int=77), {}) + share_topics(session.topic_id, {}, 9))
    session.acknowledge({0: ACCEPT}, share_session_epoch=-1)
    session.fetch()


@case(served("share_acknowledge"))
def share_acknowledgements(side: Side, version: int) -> None:
    topic = queue_with_records(side, 5)
    first, second = Session(side, version, topic), Session(side, version, topic, SECOND)
    first.fetch(max_records=3)
    second.fetch()
    second.acknowledge({2: ACCEPT, 3: ACCEPT})
    for batches in ([(1, 0, [1])], [(0, 1, [])], [(0, 2, [1, 1])], [(0, 0, [9])], [(2, 2, [1]), (0, 0, [1])]):
        listed = [
            {"first_offset": a, "last_offset": b, "acknowledge_types": types} for a, b, types in batches
        ]
        partitions = [{"partition_index": 0, "acknowledgement_batches": listed}]
        first.acknowledge({}, topics=[{"topic_id": first.topic_id, "partitions": partitions}])
    first.acknowledge({0: RENEW})
    first.acknowledge({0: RENEW}, is_renew_ack=True)
    first.acknowledge({0: ACCEPT, 1: RELEASE, 2: REJECT})
    for again in (0, 1, 2, 50):
        first.acknowledge({again: ACCEPT})
    second.fetch({3: ACCEPT})
    second.fetch({1: RENEW}, is_renew_ack=True, max_wait=0, min_bytes=0, max_bytes=0, max_records=0)
    second.fetch({1: RENEW}, is_renew_ack=True, max_wait=0)


@case(served("describe_share_group_offsets"))
def share_offsets(side: Side, version: int) -> None:
    group, absent = side.name("group"), side.name("absent")

    def show(*topics: str, name: str = group) -> None:
        named = [{"topic_name": one, "partitions": [0]} for one in topics] or None
        side.call("describe_share_group_offsets", version, groups=[{"group_id": name, "topics": named}])

    def alter(*topics: str, name: str = group, index: int = 0) -> None:
        named = [
            {"topic_name": one, "partitions": [{"partition_index": index, "start_offset": 3}]}
            for one in topics
        ]
        side.call("alter_share_group_offsets", 0, group_id=name, topics=named)

    def delete(*topics: str, name: str = group) -> None:
        side.call(
            "delete_share_group_offsets", 0, group_id=name, topics=[{"topic_name": one} for one in topics]
        )

    topic = queue_with_records(side, 5)
    show()
    show(topic, name=absent)
    session = Session(side, 2, topic)
    session.fetch(max_records=3)
    session.acknowledge({0: ACCEPT})
    session.acknowledge({1: RELEASE, 2: ACCEPT})  # Kafka stores a new start offset only with the next change.
    show(topic, absent)
    alter(topic)
    delete(topic)
    beat(side, FIRST, -1)
    alter(topic, absent)
    alter(topic, index=9)
    show()
    delete(topic, name=absent)
    delete(topic, absent)
    delete(topic)
    show()
    alter(topic, name=absent)
    show(name=absent)
