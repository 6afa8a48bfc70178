"""When the exchange sends `Committed` at once, and when it lets it wait for another message."""

from __future__ import annotations

from unittest.mock import Mock

from broker.replicas.transactions.exchange import MAX_HOLD_MS, Exchange
from tests.support.sim.loop import SimScheduler
from txn.messages import Committed, Prepare, Scope

RANGE = Scope(5, bytes(16), 0, 0, 1)
FIRST, SECOND = (1, 0, 1), (2, 0, 2)


class Sender:
    """The exchange of node 0, with all ranges on node 1."""

    def __init__(self):
        self.scheduler, self.rpc = SimScheduler(), Mock(node_id=0)
        self.exchange = Exchange(
            self.scheduler,
            self.rpc,
            Mock(),
            Mock(),
            range_leader=lambda group: 1,
            shard_leader=lambda shard: 0,
            coordinator=lambda shard: None,
        )

    def send(self, *messages, wait_ms=0):
        """Return the batches that leave within `wait_ms`."""
        self.rpc.reset_mock()
        for message in messages:
            self.exchange.send(message)
        self.scheduler.advance(wait_ms)
        return [call.args[1].messages for call in self.rpc.send.call_args_list]


def prepare(key):
    return Prepare(RANGE.id, RANGE, [key])


def committed(key):
    return Committed(RANGE.id, [key])


def test_the_commit_of_a_lone_transaction_is_announced_at_once():
    sender = Sender()
    sender.send(prepare(FIRST))
    assert sender.send(committed(FIRST)) == [[committed(FIRST)]]


def test_among_other_transactions_it_travels_with_the_next_message():
    sender = Sender()
    sender.send(prepare(FIRST), prepare(SECOND))
    assert sender.send(committed(FIRST)) == []
    assert sender.send(committed(SECOND)) == [[committed(FIRST), committed(SECOND)]]
    assert sender.send(wait_ms=MAX_HOLD_MS) == []


def test_it_leaves_alone_if_no_message_follows():
    sender = Sender()
    sender.send(prepare(FIRST), prepare(SECOND))
    assert sender.send(committed(FIRST), wait_ms=MAX_HOLD_MS - 1) == []
    assert sender.send(wait_ms=1) == [[committed(FIRST)]]
