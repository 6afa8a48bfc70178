"""The ACLs and quotas of share groups that the permission table does not show."""

import pytest

from broker.config.group_settings import COPY_RECORDS, DEAD_LETTER_TOPIC, LOCK_DURATION
from tests.support.raw.share import ACCEPT, REJECT, group_settings, share_topics
from tests.unit.broker.security.test_quotas import produce, set_quota
from tests.unit.broker.security.world import World
from wire.admin.inspection import DescribeQueues
from wire.apis import ApiKey
from wire.errors import ErrorCode

DENIED = ErrorCode.topic_authorization_failed


@pytest.fixture
def world():
    """The queue "q" has one record of "t". Alice may read the group."""
    world = World()
    world.create_topics("t")
    produce(world.client())
    topics = [{"topic_name": "t", "partitions": [{"partition_index": 0, "start_offset": 0}]}]
    world.change(ApiKey.ALTER_SHARE_GROUP_OFFSETS, group_id="q", topics=topics)
    world.grant("alice", "read group q")
    return world


def fetch(world, client, epoch, acknowledgements):
    topics = share_topics(world.node.topics.get("t").id, acknowledgements)
    return client.call(
        ApiKey.SHARE_FETCH,
        group_id="q",
        member_id="m",
        share_session_epoch=epoch,
        max_records=1,
        topics=topics,
    )


def test_fetching_and_acknowledging_need_read_on_the_topic(world):
    alice = world.client("alice")
    fetch(world, alice, 0, {})
    (refused,) = fetch(world, alice, 1, {0: ACCEPT}).responses[0].partitions
    assert (refused.error_code, refused.acknowledge_error_code, refused.records) == (DENIED, DENIED, b"")
    world.grant("alice", "read topic t")
    assert fetch(world, alice, 2, {}).responses[0].partitions[0].acquired_records


def test_share_fetch_counts_towards_the_consumer_quota(world):
    world.grant("alice", "read topic t")
    set_quota(world, "alice", "consumer_byte_rate", 1_000)
    assert fetch(world, world.client("alice"), 0, {}).throttle_time.total_seconds() > 1


def test_naming_a_dead_letter_topic_needs_write_on_it(world):
    world.grant("alice", "alter_configs group q", "write topic dlq.own")
    for topic, code in ("dlq.own", ErrorCode.none), ("dlq.other", DENIED):
        fields = group_settings("q", {DEAD_LETTER_TOPIC: topic})
        assert (
            world.client("alice").call(ApiKey.INCREMENTAL_ALTER_CONFIGS, **fields).responses[0].error_code
            is code
        )


def configure(world, user, settings):
    response = world.client(user).call(ApiKey.INCREMENTAL_ALTER_CONFIGS, **group_settings("q", settings))
    return response.responses[0].error_code


@pytest.mark.parametrize(("changed", "remedy"), [(DEAD_LETTER_TOPIC, "grant"), (COPY_RECORDS, "set again")])
def test_records_are_copied_only_for_a_user_who_may_read_them(world, changed, remedy):
    enable = {"name": "errors.deadletterqueue.group.enable", "value": "true"}
    topic = {"name": "dlq.own", "num_partitions": 1, "replication_factor": -1, "configs": [enable]}
    world.change(ApiKey.CREATE_TOPICS, topics=[topic], timeout=30_000)
    world.grant("mallory", "alter_configs group q", "write topic dlq.own")
    settings = {DEAD_LETTER_TOPIC: "dlq.own", COPY_RECORDS: "true"}
    own = {changed: settings.pop(changed)}
    for user, values in ("admin", settings), ("mallory", own), ("admin", {LOCK_DURATION: 9_000}):
        assert not configure(world, user, values)
    if changed == DEAD_LETTER_TOPIC:
        # Turning copies on does not approve a topic that another user chose.
        assert not configure(world, "admin", {COPY_RECORDS: "true"})
    assert (
        configure(world, "mallory", {"dead-letter-topic-author": " User:admin"}) is ErrorCode.invalid_config
    )
    worker, letters = world.client(), world.node.topics.get("dlq.own").partitions[0]
    fetch(world, worker, 0, {})
    fetch(world, worker, 1, {0: REJECT})
    world.scheduler.advance(1_000)
    assert letters.end_offset == 0
    (queue,) = world.client().ask_private(ApiKey.SEALOG_INSPECT, DescribeQueues()).queues
    assert "User:mallory has configured the dead letters, and may not read 't'" in queue.dead_letter_error
    if remedy == "grant":
        world.grant("mallory", "read topic t")
    else:
        configure(world, "admin", {DEAD_LETTER_TOPIC: "dlq.own"})
    world.scheduler.advance(3_000)
    assert letters.last_stable_offset == 1


def test_no_acl_allows_writes_under_the_transactional_id_of_dead_letters(world):
    world.grant("alice", "write transactional_id *")
    codes = [
        world.client("alice").call(ApiKey.ADD_OFFSETS_TO_TXN, transactional_id=name, group_id="q").error_code
        for name in ("q#other", "q#sealog-dead-letters")
    ]
    assert codes == [ErrorCode.invalid_producer_id_mapping, ErrorCode.transactional_id_authorization_failed]


def test_reports_hide_the_groups_and_topics_of_others(world):
    def seen(user):
        queues = world.client(user).ask_private(ApiKey.SEALOG_INSPECT, DescribeQueues()).queues
        return {queue.name: [one.topic for one in queue.partitions] for queue in queues}

    assert [seen(user) for user in ("admin", "alice", "bob")] == [{"q": ["t"]}, {"q": []}, {}]
    response = world.client("alice").call(ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS, groups=[{"group_id": "q"}])
    assert response.groups[0].topics == ()
