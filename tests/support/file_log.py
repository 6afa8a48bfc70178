"""Minimal file-backed Raft logs and hard states that report durability only after a flush, and a state machine."""

from __future__ import annotations

import math
import zlib
from itertools import count
from struct import Struct

import msgpack

from raftish.core.entries import Entry, HardState, Kind
from raftish.core.membership import decode
from storage.io.flusher import GroupFlusher, notify_all_callbacks

FRAME = Struct(">II")


class Journal:
    """A file of checksummed records. Opening it truncates a torn tail. Concurrent waiters share one flush."""

    def __init__(self, disk, scheduler, path):
        self._disk = disk
        self._scheduler = scheduler
        new = not disk.exists(path)
        self._file = disk.open(path, create=new)
        if new:
            disk.flush_dir("")
        self.records = []
        self.end = self._load()
        self._flusher = GroupFlusher(scheduler, self, 20, self.end)

    def _load(self):
        data = self._file.pread(self._file.size(), 0)
        at = 0
        while at + FRAME.size <= len(data):
            size, crc = FRAME.unpack_from(data, at)
            payload = data[at + FRAME.size : at + FRAME.size + size]
            if not size or len(payload) < size or zlib.crc32(payload) != crc:
                break
            self.records.append(msgpack.unpackb(payload))
            at += FRAME.size + size
        self._file.truncate(at)
        self._file.flush()
        return at

    def append(self, record):
        payload = msgpack.packb(record)
        self.end += self._file.pwritev([FRAME.pack(len(payload), zlib.crc32(payload)), payload], self.end)
        self._flusher.wrote(self.end)
        self._flusher.linger()

    def when_all_durable(self, callback):
        self._flusher.when_durable(self.end, callback)

    def start_round(self):
        self._disk.start_flush(self._file, self._flushed)

    def _flushed(self, error):
        if error is not None:
            notify_all_callbacks(self._scheduler, self._flusher.stop(error), error)
            return
        notify_all_callbacks(self._scheduler, self._flusher.round_done(), None)
        self._flusher.proceed()


class FileLog:
    """A `raftish.host.interfaces.GroupLog` that also keeps all its entries in memory."""

    first_index = 1

    def __init__(self, disk, scheduler, path):
        self._all = []
        self._journal = Journal(disk, scheduler, path)
        for truncate_from, entries in self._journal.records:
            self._apply(truncate_from, [Entry(t, i, Kind(k), p) for t, i, k, p in entries])

    def _apply(self, truncate_from, entries):
        if truncate_from is not None:
            del self._all[truncate_from - 1 :]
        for entry, index in zip(entries, count(len(self._all) + 1), strict=False):
            assert entry.index == index
            self._all.append(entry)

    def write(self, truncate_from, entries):
        self._journal.append([truncate_from, [[e.term, e.index, int(e.kind), e.payload] for e in entries]])
        self._apply(truncate_from, entries)

    def when_all_durable(self, callback):
        self._journal.when_all_durable(callback)

    @property
    def last_index(self):
        return len(self._all)

    def term_at(self, index):
        if index == 0:
            return 0
        return self._all[index - 1].term if 0 < index <= len(self._all) else None

    def entries(self, first, last, max_bytes):
        found, size = [], 0
        for entry in self._all[first - 1 : last]:
            size += len(entry.payload)
            if found and size > max_bytes:
                break
            found.append(entry)
        return found

    def known_members(self, first):
        return [(0, first)] + [(e.index, decode(e.payload)) for e in self._all if e.kind is Kind.MEMBERSHIP]


class FileHardStates:
    """A `raftish.host.interfaces.HardStates`. All Raft groups of a node share one file and its flushes."""

    def __init__(self, disk, scheduler, path):
        self._journal = Journal(disk, scheduler, path)
        self.found = {group: HardState(*state) for group, *state in self._journal.records}

    def write(self, group, hard_state):
        self._journal.append([group, *hard_state])

    def when_all_durable(self, callback):
        self._journal.when_all_durable(callback)


class Texts:
    """A `raftish.host.interfaces.Machine`: the committed payloads of a log, in order."""

    def __init__(self, log):
        self.log = log
        self.texts = []
        self.leaders = []
        self.applied = 0
        self._waiting = {}

    def propose(self, group, text, done):
        """Call `done` when the proposal's index is committed: with None, or an error if another entry has it."""
        proposed = group.propose([text])
        self._waiting.setdefault(proposed.last, []).append((proposed.term, done))

    def committed_to(self, index):
        for entry in self.log.entries(self.applied + 1, index, math.inf):
            self.applied = entry.index
            if entry.kind is Kind.NORMAL:
                self.texts.append(entry.payload)
            for term, done in self._waiting.pop(entry.index, ()):
                done(None if term == entry.term else Lost())

    def led_by(self, leader, term):
        self.leaders.append((leader, term))

    def restore(self, request, done):
        raise AssertionError("this log is never cut")

    def members_in_log(self):
        return None


class Lost(Exception):
    """Another entry was committed at the index of a proposal."""
