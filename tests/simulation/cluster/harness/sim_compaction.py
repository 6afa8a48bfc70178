"""Randomized simulation of compacted topics on a cluster, with injected faults.

`run(seed)` raises AssertionError unless every replica serves the last value of each key at its offset, no deleted
key reappears, no aborted record is visible, and a reader reaches the end from any offset. Replicas compact
independently, so they may differ in which superseded values they still hold.
"""

from __future__ import annotations

from broker.replicas.raft.metadata_group import METADATA_GROUP
from broker.replicas.raft.refill import Refills
from tests.simulation.cluster.harness.sim_ranges import (
    Operator,
    SimRanges,
    Writer,
    topic_leaderships,
    topic_replicas,
)
from tests.simulation.cluster.harness.sim_reshapes import Reshaper
from tests.simulation.cluster.harness.sim_transactors import Transactor
from txn import keys
from wire.errors import ErrorCode
from wire.records.batch import BATCH_HEADER_SIZE, CONTROL_BIT, TRANSACTIONAL_BIT, parse_header
from wire.records.encoding import Record, build_batch, iterate_records

KEYS = 4
STEPS = 170
PARTITIONS = 3
SETTINGS = {
    "cleanup_policy": "compact",
    "min_cleanable_dirty_ratio": "0.01",
    "delete_retention_ms": 3000,
}
SMALL = {"segment_bytes": 1 << 13, "compaction_interval_ms": 700, "retention_check_interval_ms": 1500}


def key_of(value):
    """Map a value `NAME-N`, padded with dots, to one of `KEYS` keys, so that later values supersede it."""
    name, _, number = value.rstrip(b".").rpartition(b"-")
    return b"%s#%d" % (name, int(number) % KEYS)


def is_mark(value):
    """Return whether the value is written as a tombstone, which every seventh value is."""
    return int(value.rstrip(b".").rpartition(b"-")[2]) % 7 == 6


def keyed(*values, producer_id=-1, epoch=-1, sequence=-1, transactional=False, timestamp=1_700_000_000_000):
    return build_batch(
        [Record(key_of(one), None if is_mark(one) else one, timestamp=timestamp) for one in values],
        producer_id=producer_id,
        producer_epoch=epoch,
        base_sequence=sequence,
        attributes=TRANSACTIONAL_BIT if transactional else 0,
    )


class KeyedWriter(Writer):
    largest = 1500
    pack = staticmethod(keyed)


def transacted(*values, **more):
    """Build a transactional batch without tombstones, keyed by `transacted_key`."""
    timestamp = more.pop("timestamp", 1_700_000_000_000)
    records = [Record(transacted_key(one), one.ljust(500, b"."), timestamp=timestamp) for one in values]
    return build_batch(
        records,
        producer_id=more["producer_id"],
        producer_epoch=more["epoch"],
        base_sequence=more["sequence"],
        attributes=TRANSACTIONAL_BIT,
    )


def transacted_key(value):
    name, count, _ = value.rstrip(b".").split(b"-")
    return b"%s#%d" % (name, int(count) % KEYS)


class KeyedTransactor(Transactor):
    pack = staticmethod(transacted)


def shown(partition, start=None):
    """Return (offset, key, value) of each record that a read_committed consumer gets from one replica."""
    found, offset = [], partition.log_start_offset if start is None else start
    while offset < partition.last_stable_offset:
        part = partition.fetch(offset, read_committed=True, max_bytes=1 << 20, at_least_one=True)
        assert part.next_offset > offset, f"{partition}: the reader is stuck at offset {offset}"
        for data in part.records:
            view = memoryview(bytes(data))
            while len(view) >= BATCH_HEADER_SIZE:
                header = parse_header(view)
                if not header.attributes & CONTROL_BIT and header.record_count:
                    found += [
                        (one.offset, one.key, one.value)
                        for one in iterate_records(view[: header.size_bytes])
                        if one.offset >= offset
                    ]
                view = view[header.size_bytes :]
        offset = part.next_offset
    offsets = [one[0] for one in found]
    assert offsets == sorted(set(offsets))
    return found


def last_of(found):
    """Return the last (offset, value) of each key, leaving out deleted keys."""
    last = {key: (offset, value) for offset, key, value in found}
    return {key: one for key, one in last.items() if one[1] is not None}


def partitions_at(cluster, partition):
    for member in cluster.members.values():
        topic = member.topics.get("t")
        group = topic.group_of(partition)
        if group in member.replica_manager.hosted:
            yield member.node_id, topic.partitions[partition]


def judge(cluster, writers, transactors):
    """Check every replica against the acknowledged writes. Call after all requests and faults have ended."""
    cluster.whole()
    for index in range(PARTITIONS):
        expected = {}
        for writer in writers:
            if writer.partition == index:
                by_offset = sorted((offset, value) for value, offset in writer.acked.items())
                expected |= {key_of(value): (offset, value) for offset, value in by_offset}
        lasts = []
        for node, partition in partitions_at(cluster, index):
            cluster.run_until(lambda one=partition: one.last_stable_offset == one.high_watermark)
            found = shown(partition)
            where = f"node {node}, partition {index}"
            starts = cluster.members[node].metadata.view.get(keys.log_starts("t"))
            begin = starts.value.get(index, 0) if starts is not None else 0
            assert partition.log_start_offset == begin, f"{where} begins at {partition.log_start_offset}"
            last = last_of(found)
            for key, (offset, value) in expected.items():
                if is_mark(value) or offset < partition.log_start_offset:
                    assert key not in last or last[key][0] > offset, (
                        f"{where}: {key!r} was deleted and reappeared"
                    )
                else:
                    assert last.get(key) == (offset, value), f"{where}: the last value of {key!r} is gone"
            check_transactions(where, index, last, found, transactors, partition.log_start_offset)
            for _ in range(3):
                begin = cluster.rng.randint(partition.log_start_offset, partition.high_watermark)
                assert shown(partition, begin) == [one for one in found if one[0] >= begin]
            lasts.append((partition.log_start_offset, last))
        for start, last in lasts:
            # A replica may not have learned the latest log start offset yet.
            begin = max(start, *(other for other, _ in lasts))
            want = {key: one for key, one in lasts[0][1].items() if one[0] >= begin}
            assert {key: one for key, one in last.items() if one[0] >= begin} == want, f"partition {index}"


def check_transactions(where, index, last, found, transactors, start):
    values = {value.rstrip(b".") for _, _, value in found if value is not None}
    for transactor in transactors:
        for wrote in transactor.aborted:
            assert not values.intersection(wrote.get(index, ())), f"{where}: an aborted record is visible"
        known = {}
        for wrote in transactor.committed:
            known |= {transacted_key(value): value for value in wrote.get(index, ())}
        unknown = {value for wrote in transactor.unknown for value in wrote.get(index, ())}
        for key, value in known.items():
            if key not in last:
                assert start, f"{where}: {value!r} is gone"
                continue
            there = last[key][1].rstrip(b".")
            assert there == value or there in unknown or start, f"{where}: {there!r} in place of {value!r}"


def trouble(cluster, rng):
    what = rng.random()
    alive = [node for node in cluster.names if node not in cluster.removed]
    if what < 0.45 and all(node in cluster.members for node in alive):
        cluster.cut_power(rng.choice(alive))
    elif what < 0.55:
        cluster.isolate(rng.choice(alive))
    elif what < 0.62:
        cluster.loss = 0.05
    elif what < 0.72:
        for member in cluster.members.values():
            for hosted in topic_leaderships(member):
                member.leaderships.transfer_leadership(hosted.number, rng.choice(alive))
    elif what < 0.76:
        for member in cluster.members.values():
            member.leaderships.transfer_leadership(METADATA_GROUP, rng.choice(alive))
    else:
        cluster.heal()


def at_rest(cluster):
    """Return whether no replica is moving and every node has opened the replicas that the records name."""
    for member in cluster.members.values():
        ranges = member.topics.ranges
        if any(record.target for record in ranges.values()):
            return False
        named = {group for group, one in ranges.items() if member.node_id in one.replicas}
        hosted = member.replica_manager.hosted
        if set(hosted) != named or any(one.range is None for one in hosted.values()):
            return False
    return True


class Counts:
    """Counts of what happened in a run, so that a test can check that compaction was exercised."""

    def __init__(self):
        self.restores = self.rewritten = self.records = self.gone = 0
        self.before = self.joined = self.in_parts = self.reshapes = 0
        """`before`: compacted segments inherited from a parent range. `joined`: files that combine several
        segments. `in_parts`: extra files of segments that are stored as several files. `reshapes`: splits and
        merges.
        """


def counted(cluster):
    counts = Counts()
    counts.restores = cluster.restores
    for member in cluster.members.values():
        for hosted in topic_replicas(member).values():
            replica = hosted.replica
            written = [one for one in replica.segments if one.generation > 0]
            counts.rewritten += len(written)
            counts.before += sum(
                replica.chain.is_ancestor(one) and replica.chain.slot_of(one)[1] != one.generation
                for one in written
            )
            counts.joined += sum(len(one.header.ids) > 1 for one in written)
            counts.in_parts += len(replica.segments) - len({one.segment_id for one in replica.segments})
    for index in range(PARTITIONS):
        for _, partition in partitions_at(cluster, index):
            counts.records += len(shown(partition))
            counts.gone += partition.high_watermark - len(shown(partition))
    return counts


def run_with_reshapes(seed):
    return run(seed, reshapes=True)


def run(seed, steps=STEPS, *, reshapes=False):
    settings = dict(SETTINGS)
    if seed % 3 == 2:
        settings |= {"cleanup_policy": "compact,delete", "retention_bytes": 40_000}
    if seed % 4 == 3:
        # Segments roll while they are small, so compaction can join them.
        settings |= {"segment_bytes": 1 << 16, "segment_ms": 700}
    cluster = SimRanges(seed, **SMALL)
    cluster.restores = 0
    rng = cluster.rng
    assert cluster.create_topic("t", PARTITIONS, **settings).error_code is ErrorCode.none
    writers = [KeyedWriter(cluster, "t", n) for n in range(PARTITIONS)]
    transactors = [KeyedTransactor(cluster, f"x{n}", "t", [1, 2], 1 + n, 10_000, 0.1) for n in range(2)]
    under_way = {one: one.steps() for one in transactors}
    operator = Operator(cluster)
    reshaper = Reshaper(cluster, "t", PARTITIONS, rng.choice((500, 1500, 4000))) if reshapes else None
    comes = seed % 2 == 0
    begun = Refills.install_snapshot

    def counts_restores(*args, **more):
        cluster.restores += 1
        return begun(*args, **more)

    Refills.install_snapshot = counts_restores
    try:
        for step in range(steps):
            if step in (steps // 4, steps // 3) and comes:
                node = len(cluster.names)
                cluster.come(node, rng.sample(cluster.names, 2))
                operator.wants("add", node)
            elif step == steps // 2 and comes:
                operator.wants("remove", rng.choice((0, 1, 2)))
            if rng.random() < 0.08:
                trouble(cluster, rng)
            operator.step()
            rng.choice(writers).step()
            if rng.random() < 0.5:
                one = rng.choice(transactors)
                if next(under_way[one], "over") == "over":
                    under_way[one] = one.steps()
            cluster.advance(rng.choice((0, 50, 300)))
        cluster.heal()
        if reshaper is not None:
            reshaper.end()
        operator.finish(max_ms=180_000)
        cluster.run_until(lambda: at_rest(cluster), max_ms=180_000)
        for steps_left in under_way.values():
            for _ in steps_left:
                pass
        for one in transactors:
            one.run(True)
        for writer in writers:
            writer.step()
            assert any(writer.waiting is None or writer.step() for _ in range(500)), "no write is accepted"
        cluster.advance(1500)
        judge(cluster, writers, transactors)
        # Let the tombstones expire.
        cluster.advance(8000)
        judge(cluster, writers, transactors)
        for node in tuple(cluster.members):
            cluster.cut_power(node)
        cluster.heal()
        cluster.controller()
        judge(cluster, writers, transactors)
        counts = counted(cluster)
        counts.reshapes = reshaper.done if reshaper is not None else 0
        return counts
    finally:
        Refills.install_snapshot = begun
