"""Atomically replaces a replica's sealed segments with the output of a cleanup job.

    IDLE -> WORKING -> WRITING -> NAMING -> REMOVING -> IDLE        (WORKING and WRITING can also return to IDLE)

    State       Step                                                    After a crash
    WORKING     a worker process writes new files next to the old ones  the new files are removed
    WRITING     the list of current files is written to a temporary     the new files are removed
    NAMING      the temporary list is renamed into place                either all old or all new files are used
    REMOVING    readers use the new files; the old ones are removed     the new files are used

Invariants:

- All files of a job take effect or none does, so a tombstone never disappears before the record that it deletes.
- A file is removed only after the list that names its replacement is durable.
- `SegmentDeleter` is held throughout, so nothing else changes the replica's files.

Each replica compacts independently. A rewritten segment is no longer part of the Raft log, so a follower that needs
it fetches a snapshot. See docs/raft.md, "Compaction of replicas".
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Literal

from storage.cleanup.compaction_job import Rewritten
from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.log.replicated.compacted_names import Names, name_durably, packed_names, write_temporary
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.segment.cache import SegmentCache
from storage.segment.files import files_of
from storage.segment.format import COMPACTED_NAME, SEGMENT_SUFFIX, CorruptLog, parse_name, segment_name
from storage.segment.segment_file import Segment

SegmentFile = tuple[int, int]
State = Literal["IDLE", "WORKING", "WRITING", "NAMING", "REMOVING", "CLOSED"]
TRANSITIONS: Final = {
    "IDLE": {"WORKING", "CLOSED"},
    "WORKING": {"WRITING", "IDLE", "CLOSED"},
    "WRITING": {"NAMING", "IDLE", "CLOSED"},
    "NAMING": {"REMOVING", "CLOSED"},
    "REMOVING": {"IDLE", "CLOSED"},
    "CLOSED": set[str](),
}

Done = Callable[[Exception | None], None]


class Generations:
    """Allocates file generations for a job, so that a new segment file never reuses the name of an earlier one."""

    def __init__(self, replica: RangeReplica) -> None:
        self._highest: dict[int, int] = {}
        for segment in replica.segments:
            self._record_generation(segment.segment_id, segment.generation)
        for (segment_id, _), one in replica.names.items():
            self._record_generation(segment_id, one.generation)

    def _record_generation(self, segment_id: int, generation: int) -> None:
        self._highest[segment_id] = max(generation, self._highest.get(segment_id, 0))

    def next(self, segment_id: int) -> int:
        self._record_generation(segment_id, self._highest[segment_id] + 1)
        return self._highest[segment_id]


class ReplicaCompaction:
    """Publishes the results of cleanup jobs for one replica, one job at a time."""

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        replica: RangeReplica,
        deleter: SegmentDeleter,
        cache: SegmentCache,
    ) -> None:
        self._disk = disk
        self._scheduler = scheduler
        self._replica = replica
        self._deleter = deleter
        self._cache = cache
        self._state: State = "IDLE"
        self._done: Done = lambda _: None
        self._opened: list[tuple[Segment, Segment]] = []
        """Pairs of old and new segment, until readers have switched to the new ones."""
        self._files: dict[tuple[int, ...], Segment] = {}
        """The replica's segments by (segment id, generation), as of the end of the job."""
        self._joined: Sequence[SegmentFile] = ()
        self._names: Names = {}
        """The contents of the new list of files."""
        self._paths: deque[str] = deque()

    @property
    def replica(self) -> RangeReplica:
        return self._replica

    @property
    def may_begin(self) -> bool:
        return self._state == "IDLE" and self._deleter.is_idle and self._replica.state == "OPEN"

    @property
    def is_working(self) -> bool:
        return self._state == "WORKING"

    def begin(self) -> None:
        """Start a job. Either `adopt` or `give_up` must follow."""
        self._deleter.hold()
        self._move("WORKING")

    def close(self) -> None:
        """Stop, and fail a pending `adopt`. The next start uses whichever files the durable list names."""
        if self._state in ("WRITING", "NAMING", "REMOVING"):
            self._scheduler.call_soon(self._done, OSError(f"{self._directory} was closed"))
        if self._state != "CLOSED":
            self._move("CLOSED")
            for _, segment in self._opened:
                segment.close()

    def _move(self, state: State) -> None:
        if state not in TRANSITIONS[self._state]:
            raise ValueError(f"a compaction that is {self._state} cannot become {state}")
        self._state = state
        if state == "IDLE":
            self._files = {}

    def give_up(self, rewritten: Sequence[Rewritten] = ()) -> None:
        """Discard the job's files. The next job or restart removes any file that remains."""
        for one in rewritten:
            if one.is_new:
                path = f"{self._directory}/{segment_name(one.segment_id, one.generation)}"
                with contextlib.suppress(OSError):
                    for file in files_of(self._disk, path):
                        self._disk.remove(file)
        self._move("IDLE")
        self._deleter.release()

    # Publishing the new files.

    def adopt(
        self, rewritten: Sequence[Rewritten], done: Done, *, joined: Sequence[SegmentFile] = ()
    ) -> None:
        """Replace the old segments with the job's files, which must be complete and flushed.

        Args:
            done: Called with None on success. After an error, either nothing has changed or the replica has failed.
            joined: (segment id, generation) of earlier files whose content the file in `rewritten` also contains.
        """
        self._done = done
        self._joined = joined
        self._files = {(one.segment_id, one.generation): one for one in self._replica.segments}
        if self._replica.state != "OPEN":
            self._abandon(rewritten, OSError(f"the log is {self._replica.state.lower()}"))
            return
        try:
            for one in rewritten:
                if one.is_new:
                    self._opened.append((self._segment(one.segment_id, one.before), self._open(one)))
        except (OSError, CorruptLog) as error:
            self._abandon(rewritten, error)
            return
        self._move("WRITING")

        def names_are_durable(error: OSError | None) -> None:
            if self._state != "WRITING":
                return
            if error is None:
                try:
                    self._names = self._named_by(rewritten)
                    write_temporary(
                        self._disk, self._directory, COMPACTED_NAME, packed_names(self._names), written
                    )
                    return
                except OSError as failure:
                    error = failure
            self._abandon(rewritten, error)

        def written(error: OSError | None) -> None:
            if self._state != "WRITING":
                return
            if error is not None:
                self._abandon(rewritten, error)
                return
            self._move("NAMING")
            try:
                name_durably(self._disk, self._directory, COMPACTED_NAME, self._named)
            except OSError as failure:
                self._named(failure)

        try:
            # The new files, and earlier removals, must be durable in the directory before the list is.
            self._disk.start_flush_dir(self._directory, names_are_durable)
        except OSError as failure:
            self._abandon(rewritten, failure)

    @property
    def _directory(self) -> str:
        return self._replica.directory

    def _segment(self, *file: int) -> Segment:
        """Return the segment with this (segment id, generation)."""
        return self._files[file]

    def _open(self, one: Rewritten) -> Segment:
        segment = Segment.open(
            self._disk,
            self._directory,
            one.segment_id,
            self._cache,
            readonly=True,
            generation=one.generation,
            is_ancestor=self._replica.is_ancestor_id(one.segment_id),
        )
        if segment.state != "SEALED":
            segment.close()
            raise CorruptLog(segment.path, 0, "it has no footer")
        return segment

    def _abandon(self, rewritten: Sequence[Rewritten], error: Exception) -> None:
        for _, segment in self._opened:
            segment.close()
        self._opened.clear()
        self.give_up(rewritten)
        self._done(error)

    # fault point: compaction.published-files
    def _named_by(self, rewritten: Sequence[Rewritten]) -> Names:
        """Return the new list of files, without the entries of segments that have no file left."""
        now_ms = self._scheduler.now_ms()
        left = {
            parsed.segment_id
            for name in self._disk.list(self._directory)
            if (parsed := parse_name(name)) is not None and parsed.suffix == SEGMENT_SUFFIX
        }
        replica = self._replica
        names = {slot: one for slot, one in replica.names.items() if slot[0] in left}
        for file in self._joined:
            names.pop(replica.slot_of(self._segment(*file)), None)
        for one in rewritten:
            slot = replica.slot_of(self._segment(one.segment_id, one.before))
            names[slot] = one.state(now_ms)
        return names

    def _named(self, error: OSError | None) -> None:
        if self._state != "NAMING":
            return
        if error is not None:
            # It is unknown which list a restart would find, so the files must not change any more.
            self._replica.fail(error)
            done, self._done = self._done, lambda _: None
            done(error)
            return
        replica = self._replica
        parts = [self._segment(*file) for file in self._joined]
        for old, new in self._opened:
            replica.replace_segments([*parts, old], new)
            for one in (*parts, old):
                one.close()
                self._paths.extend(files_of(self._disk, one.path))
        replica.compacted(self._names)
        self._opened.clear()
        self._move("REMOVING")
        self._remove_next()

    def _remove_next(self) -> None:
        """Remove the next old file. A restart removes any that are left, because the list does not name them."""
        if self._state != "REMOVING":
            return
        if self._paths:
            path = self._paths.popleft()
            self._disk.start_remove(path, partial(self._removed, path))
            return
        self._move("IDLE")
        self._deleter.release()
        self._done(None)

    def _removed(self, path: str, error: OSError | None) -> None:
        if self._state == "REMOVING" and error is not None and not isinstance(error, FileNotFoundError):
            self._deleter.retry_removal(path, error)
        self._remove_next()
