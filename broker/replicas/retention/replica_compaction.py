"""Runs a cleanup job on a replica, and atomically replaces its sealed segments with the job's files.

    Step                                                        After a crash
    1. A worker process writes new files next to the old ones   the new files are removed
    2. The list of current files is written to a temporary      the new files are removed
    3. The temporary list is renamed into place                 either all old or all new files are used
    4. Readers switch to the new files; the old are removed     the new files are used

Invariants:

- All files of a job take effect or none does, so a tombstone never disappears before the record that it deletes.
- A file is removed only after the list that names its replacement is durable.
- `SegmentDeleter` is held throughout, so nothing else changes the replica's files.

Each replica compacts independently. A rewritten segment is no longer part of the Raft log, so a follower that needs
it fetches a snapshot. See docs/raft.md, "Compaction of replicas".
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial

from raftish.tasks import Future, completion
from storage.cleanup.compaction_job import Job, Outcome, Rewritten, Worker
from storage.io.clock import Scheduler
from storage.io.disk import Disk, FlushDone
from storage.log.replicated.compacted_names import Names, name_durably, packed_names, write_temporary
from storage.log.replicated.log_start import SegmentDeleter
from storage.log.replicated.replica import RangeReplica
from storage.segment.cache import SegmentCache
from storage.segment.files import files_of
from storage.segment.format import COMPACTED_NAME, SEGMENT_SUFFIX, CorruptLog, parse_name, segment_name
from storage.segment.segment_file import Segment


class ReplicaCompaction:
    """The steps of a cleanup job. Nothing may reuse the replica's directory while they run, even if it is closed."""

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
        self._directory = replica.directory
        self._deleter = deleter
        self._cache = cache

    async def run(self, job: Job, worker: Worker, is_wanted: Callable[[], bool]) -> Outcome:
        """Run the job and publish its files. The deleter must be idle.

        Args:
            is_wanted: Called when the worker has finished. If it returns False, the job fails.

        Raises:
            OSError, CorruptLog: Either nothing has changed, or the replica is failed or closed.
        """
        disk, directory, replica = self._disk, self._directory, self._replica
        self._deleter.hold()
        olds = {(one.segment_id, one.generation): one for one in replica.segments}
        parts = [olds[one.segment_id, one.generation] for one in job.segments[:-1] if job.task == "join"]
        with ExitStack() as unpublished:
            try:
                outcome = await self._work(job, worker, is_wanted)
                results = [(olds[one.segment_id, one.before], one) for one in outcome.segments]
                replacements = [
                    ([*parts, old], unpublished.enter_context(closing(self._open(one))))
                    for old, one in results
                    if one.is_new
                ]
                # The new files, and earlier removals, must be durable in the directory before the list is.
                await self._step(partial(disk.start_flush_dir, directory))
                names = self._named_by(results, parts)
                await self._step(
                    partial(write_temporary, disk, directory, COMPACTED_NAME, packed_names(names))
                )
            except (OSError, CorruptLog):
                await self._discard(job)
                self._deleter.release()
                raise
            try:
                await self._step(partial(name_durably, disk, directory, COMPACTED_NAME))
            except OSError as error:
                # It is unknown which list a restart would find, so the files must not change any more.
                replica.fail(error)
                raise
            unpublished.pop_all()
        await self._switch(replacements, names)
        self._deleter.release()
        return outcome

    async def _work(self, job: Job, worker: Worker, is_wanted: Callable[[], bool]) -> Outcome:
        finished: Future[Outcome | str] = Future()
        worker.run(job, finished.set_result)
        result = await finished
        if isinstance(result, str):
            raise OSError(result)
        if not is_wanted():
            raise OSError(f"{self._directory} was closed during the job")
        return result

    async def _step(self, start: Callable[[FlushDone], None]) -> None:
        await completion(start)
        if self._replica.state != "OPEN":
            raise OSError(f"the log is {self._replica.state.lower()}")

    def _open(self, one: Rewritten) -> Segment:
        segment = Segment.open(
            self._disk,
            self._directory,
            one.segment_id,
            self._cache,
            readonly=True,
            generation=one.generation,
            is_ancestor=self._replica.chain.is_ancestor_id(one.segment_id),
        )
        if segment.state != "SEALED":
            segment.close()
            raise CorruptLog(segment.path, 0, "it has no footer")
        return segment

    # fault point: compaction.published-files
    def _named_by(self, results: Sequence[tuple[Segment, Rewritten]], parts: Sequence[Segment]) -> Names:
        """Return the new list of files, without the joined `parts` and the segments that have no file left."""
        left = {
            parsed.segment_id
            for name in self._disk.list(self._directory)
            if (parsed := parse_name(name)) is not None and parsed.suffix == SEGMENT_SUFFIX
        }
        replica, now_ms = self._replica, self._scheduler.now_ms()
        names = {slot: one for slot, one in replica.chain.names.items() if slot[0] in left}
        for part in parts:
            names.pop(replica.chain.slot_of(part), None)
        return names | {replica.chain.slot_of(old): one.state(now_ms) for old, one in results}

    async def _discard(self, job: Job) -> None:
        """Remove what a failed job has written, which may be what fills the disk. A restart removes what remains."""
        for one in job.segments:
            for path in files_of(
                self._disk, f"{self._directory}/{segment_name(one.segment_id, one.becomes)}"
            ):
                with suppress(OSError):
                    await completion(partial(self._disk.start_remove, path))

    async def _switch(self, replacements: Sequence[tuple[list[Segment], Segment]], names: Names) -> None:
        """Read from the new files, and remove the old ones. So would a restart, because the list does not name them."""
        paths = []
        for olds, new in replacements:
            self._replica.chain.replace_segments(olds, new)
            for old in olds:
                old.close()
                paths += files_of(self._disk, old.path)
        self._replica.chain.compacted(names)
        for path in paths:
            try:
                with suppress(FileNotFoundError):
                    await completion(partial(self._disk.start_remove, path))
            except OSError as error:
                self._deleter.retry_removal(path, error)
