"""An independent checker for the metadata Raft group.

It records each committed entry when the first node applies it, and replays the client's batch, with its conditions,
on a naive model.
"""

from __future__ import annotations

from broker.replicas.raft.metadata_log import record_of
from tests.simulation.raft.checker import require
from txn.store import ABSENT, ANY, WITHIN_BATCH, Delete, Put, Snapshot


class Naive:
    """The contents after every entry: {key: (value, version)}."""

    def __init__(self):
        self.at = [{}]
        self.changes = [{}]
        """By index: {key: (old, new)}, each (value, version) or None."""

    def skip(self):
        self.at.append(self.at[-1])
        self.changes.append({})

    def apply(self, ops):
        before = self.at[-1]
        after = dict(before)
        lsn = len(self.at)
        touched = set()
        for op in ops:
            key = op.key
            actual = after[key][1] if key in after else ABSENT
            if key in touched and actual != ABSENT:
                actual = WITHIN_BATCH
            require(op.expect in (ANY, actual), lsn, "holds", op, "where", key, "has version", actual)
            if isinstance(op, Put):
                after[key] = (op.value, lsn)
                touched.add(key)
            elif isinstance(op, Delete):
                after.pop(key, None)
                touched.add(key)
        self.at.append(after)
        self.changes.append(
            {key: (before.get(key), after.get(key)) for key in touched if before.get(key) != after.get(key)}
        )


class Batch:
    """A batch that a client submitted to a leader, and its result."""

    def __init__(self, ops, applied, term, floor):
        self.ops = ops
        self.lsn = applied.lsn
        self.term = term
        self.floor = floor
        """The highest position acknowledged before the batch was submitted."""
        self.outcome = None


class Checker:
    def __init__(self):
        self.entries = [None]
        self.naive = Naive()
        self.batches = {}
        """(term, lsn) -> Batch"""
        self.floor = 0
        """The highest position that was reported as committed."""
        self.counts = dict.fromkeys(
            (
                "committed",
                "durable",
                "unknown",
                "reads",
                "events",
                "restores",
                "snapshots",
                "rolled back",
            ),
            0,
        )

    # Batches.

    def asked(self, ops, applied, term):
        batch = Batch(ops, applied, term, self.floor)
        known = self.batches.setdefault((term, batch.lsn), batch)
        require(known is batch, "two batches have lsn", batch.lsn, "of term", term)
        return batch

    def told(self, batch, outcome):
        """Record the outcome reported to the client: durable or unknown."""
        require(batch.outcome is None, "batch", batch.lsn, "is told", outcome, "after", batch.outcome)
        batch.outcome = outcome
        self.counts[outcome] += 1
        if outcome == "durable":
            require(
                self._is_committed(batch),
                "batch",
                batch.lsn,
                "of term",
                batch.term,
                "is reported too early",
            )
            require(
                batch.lsn > batch.floor, "batch", batch.lsn, "comes before", batch.floor, "told before it"
            )
            self.floor = max(self.floor, batch.lsn)

    def _is_committed(self, batch):
        return batch.lsn < len(self.entries) and self.entries[batch.lsn].term == batch.term

    def committed(self, node, entry):
        """Record an entry that `node` is about to apply."""
        if entry.index < len(self.entries):
            require(self.entries[entry.index] == entry, "node", node, "applies another entry at", entry.index)
            return
        require(entry.index == len(self.entries), "node", node, "skips to", entry.index)
        self.entries.append(entry)
        if (record := record_of(entry)) is None or record.key is not None:
            self.naive.skip()
            return
        batch = self.batches.get((entry.term, entry.index))
        require(batch is not None, "no client proposed entry", entry.index, "of term", entry.term)
        self.counts["committed"] += 1
        self.naive.apply(batch.ops)

    # States.

    def state(self, node, lsn, contents):
        """Check the contents of a node that has applied everything up to `lsn`."""
        require(lsn < len(self.entries), "node", node, "is at", lsn, "which was never committed")
        expected = self.naive.at[lsn]
        require(
            contents == expected,
            "node", node, "at", lsn, "has",
            {key: contents.get(key) for key in contents.keys() | expected.keys()
             if contents.get(key) != expected.get(key)},
            "that differs",
        )  # fmt: skip

    def read(self, key, record, floor):
        """Check a confirmed read that began after everything up to `floor` was acknowledged."""
        self.counts["reads"] += 1
        found = None if record is None else tuple(record)
        window = self.naive.at[floor:]
        require(
            any(contents.get(key) == found for contents in window),
            "a read of", key, "gave", found, "which it never was since", floor,
        )  # fmt: skip
        if record is not None:
            self.floor = max(self.floor, record.version)

    # Final checks.

    def finish(self):
        for (term, lsn), batch in self.batches.items():
            if batch.outcome == "durable":
                require(
                    self._is_committed(batch), "batch", lsn, "of term", term, "was durable but is missing"
                )


class Watcher:
    """Checks the events of one watch on one node against the model."""

    def __init__(self, checker, node, group, prefix):
        self.checker = checker
        self.node = node
        self.group = group
        self.prefix = prefix
        self.lsn = None
        """The position up to which events were delivered."""
        self._entries = {}
        self._restores = checker.node_restores(node)
        self.watch = group.store.watch(self._listen, prefix=prefix)

    def _expected(self, lsn):
        """Return the watched changes of batch `lsn` as {key: (old, new)}."""
        changes = self.checker.naive.changes[lsn]
        return {key: (old, new) for key, (old, new) in changes.items() if key.startswith(self.prefix)}

    def _listen(self, events):
        self.checker.counts["events"] += len(events)
        batch = {}
        for position, event in enumerate(events):
            if isinstance(event, Snapshot):
                self._begin(event)
                continue
            require(self.lsn is not None, "a change before the snapshot")
            old = None if event.old is None else tuple(event.old)
            new = None if event.new is None else tuple(event.new)
            require(event.key not in batch, "batch", event.lsn, "tells", event.key, "twice")
            batch[event.key] = (old, new)
            following = events[position + 1] if position + 1 < len(events) else None
            if following is None or isinstance(following, Snapshot) or following.lsn != event.lsn:
                self._check_gap(event.lsn)
                expected = self._expected(event.lsn)
                require(batch == expected, "node", self.node, "tells of", event.lsn, batch, "not", expected)
                self.lsn = event.lsn
                batch = {}

    def _begin(self, event):
        restores = self.checker.node_restores(self.node)
        if self.lsn is not None:
            require(
                restores > self._restores,
                "node",
                self.node,
                "reports a new snapshot without having installed one",
            )
            require(event.lsn > self.lsn, "a snapshot as of", event.lsn, "after", self.lsn)
        self._restores = restores
        self.lsn = event.lsn
        contents = self.checker.naive.at[event.lsn]
        expected = [(key, record) for key, record in sorted(contents.items()) if key.startswith(self.prefix)]
        told = [(entry.key, tuple(entry.record)) for entry in event.entries]
        require(told == expected, "node", self.node, "tells as of", event.lsn, told, "not", expected)

    def _check_gap(self, lsn):
        for missed in range(self.lsn + 1, lsn):
            require(not self._expected(missed), "node", self.node, "tells of", lsn, "and not of", missed)
        require(lsn > self.lsn, "node", self.node, "tells of", lsn, "after", self.lsn)

    def finish(self):
        """Check that the watch received every change that its node has applied."""
        require(self.lsn is not None, "node", self.node, "never delivered the snapshot of a watch")
        self._check_gap(self.group.replicated.applied_lsn + 1)
