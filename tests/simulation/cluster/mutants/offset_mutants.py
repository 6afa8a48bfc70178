"""Planted faults in the shard of a consumer group as a participant. test_offsets.py detects each of them."""

from unittest.mock import patch

from broker.replicas.raft.metadata_barrier import MetadataBarrier
from tests.support.fault_points import fault_point


def hides_its_loss():
    """The shard votes yes although it may have lost acknowledged offsets."""
    return patch.object(*fault_point("pending-offsets.loss-term"), lambda self: 0)


def votes_from_memory():
    """The shard votes without a flush."""

    def prepare(self, keys, done):
        self._closed.update(keys)
        self._votes |= dict.fromkeys(keys, (self._term, self.loss_term()))
        self._scheduler.call_soon(done, None)

    return patch.object(*fault_point("pending-offsets.prepare"), prepare)


def acknowledges_offsets_at_once():
    """TxnOffsetCommit is answered before the offsets are replicated, or flushed for a durable transaction."""

    def hold(self, writer, group_id, offsets, done):
        self._pending.hold(writer.key, group_id, offsets)
        done(None)

    point = fault_point("offset-participant.hold")
    return patch.object(*point, hold)


def never_asks_for_outcomes():
    """OffsetFetch ignores a commit of which the shard has not been told."""
    return patch.object(*fault_point("offset-participant.settle"), lambda self, transactions, done: done(()))


def applies_offsets_in_the_order_of_outcomes():
    """A transaction's late outcome overwrites an offset that was committed after it."""

    def supersede(self, group_id, partitions, ops, *, keep_open):
        return self._store.apply(ops).lsn

    return patch.object(*fault_point("pending-offsets.supersede"), supersede)


def trusts_its_own_topics():
    """A node that is behind on the metadata answers for a topic that was deleted and created again."""
    return patch.object(MetadataBarrier, "wait", lambda self, done: done(True))


def lists_only_the_shards_that_serve():
    """ListGroups reports no error while a shard has no leader."""

    def enter_all(self, call):
        yield 1
        return list(self.manager)

    return patch.object(*fault_point("shard-calls.enter-all"), enter_all)
