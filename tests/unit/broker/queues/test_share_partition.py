"""The runs of a `SharePartition` against a model with one entry per offset, and the assignor of share groups."""

from __future__ import annotations

import random
from collections import Counter
from itertools import pairwise, product
from uuid import UUID

import pytest

from broker.config.broker_config import BrokerConfig
from broker.config.group_settings import DELIVERY_COUNT_LIMIT, ShareSettings
from broker.groups.consumer.assignors import Subscriber
from broker.groups.share import assign_simple
from broker.queues.share_partition import DONE, FRESH, Lock, SharePartition, State, Status
from tests.support.raw.share import ACCEPT, RELEASE

SETTINGS = ShareSettings.of({DELIVERY_COUNT_LIMIT: "1000"}, BrokerConfig())
SIZE = 60


def statuses(records: SharePartition) -> list[Status]:
    return [status for first, end, status in records.runs((0, SIZE)) for _ in range(first, end)]


@pytest.mark.parametrize("seed", range(10))
def test_runs_behave_like_single_records(seed: int) -> None:
    chance, records, model = random.Random(seed), SharePartition.starting_at(0), [FRESH] * SIZE
    for step in range(300):
        first, member, transaction = chance.randrange(SIZE), chance.choice("ab"), (chance.randrange(2), 0, 0)
        end = min(SIZE, first + chance.randint(1, 5))
        some, lock = model[first:end], Lock(member, step, 0)
        match chance.choice(["acquire", "acquire", "acknowledge", "hold", "commit", "abort", "abort"]):
            case "acquire":
                records.acquire([(first, end)], lock, 1, SETTINGS, whole_batches=True)
                model[first:end] = [
                    Status(State.OPEN, s.deliveries + 1, lock) if s.is_available else s for s in some
                ]
            case "acknowledge":
                kind = chance.choice([ACCEPT, RELEASE])
                is_valid = all(s.lock.member_id == member if s.lock else not s.is_available for s in some)
                assert records.acknowledge(member, [(first, end, kind)], 0, SETTINGS) == is_valid
                if is_valid:
                    model[first:end] = [
                        DONE if s.lock and kind is ACCEPT else s._replace(lock=None) for s in some
                    ]
            case "hold":
                is_free = all(s != DONE and s.transaction in (None, transaction) for s in some)
                assert (records.conflict(transaction, [(first, end)]) is None) == is_free
                if is_free:
                    records.hold(transaction, [(first, end)])
                    model[first:end] = [s._replace(lock=None, transaction=transaction) for s in some]
            case "commit":
                records.commit(transaction)
                model = [DONE if s.transaction == transaction else s for s in model]
            case "abort":
                records.abort(transaction, SETTINGS)
                model = [s._replace(transaction=None) if s.transaction == transaction else s for s in model]
        assert statuses(records) == model
        assert all(one[2] != other[2] for one, other in pairwise(records.runs()))
        assert records.start_offset == next((at for at, s in enumerate(model) if s != DONE), SIZE)
        assert statuses(SharePartition(records.stored())) == [s._replace(lock=None) for s in model]


def test_the_assignor_is_complete_and_even() -> None:
    topic = UUID(int=1)
    for size, count in product(range(1, 9), repeat=2):
        members = {str(number): Subscriber(topics=frozenset([topic])) for number in range(size)}
        assigned = [one[topic] for one in assign_simple(members, {topic: count}).values()]
        readers = Counter(index for indexes in assigned for index in indexes)
        assert sorted(readers) == list(range(count))
        for loads in (list(map(len, assigned)), readers.values()):
            assert 1 <= min(loads) >= max(loads) - 1
