"""Splits and merges adjacent ranges of a single broker without pausing appends.

    HOLDING -> CREATING    no parent is rolling; the children's files are created and flushed
            -> PUBLISHING  the owner makes the new layout durable
            -> DONE        the parents are retired and the children receive the appends
            -> ABANDONED   the layout had changed, the disk was full, or a parent stopped

Invariants:

- The children's files are durable before the layout refers to them, and stay empty until the layout is durable.
- The parents stop and the children start in one event-loop iteration, so no append waits or fails, and each
  partition keeps its order.
- A child's data does not count as durable before its parents' data.
- A crash leaves either the parents (and orphan files) or the parents and children. Recovery handles both, with or
  without the parents' footers.

See docs/design.md, "Splits and merges".
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Literal, Protocol

from storage.io.clock import Scheduler
from storage.io.disk import Disk
from storage.log.partition import PartitionLog
from storage.log.range_log import RangeLog
from storage.segment.cache import SegmentCache
from storage.segment.layout import LayoutChanged, LogConfig, RangeHooks, RangeIdentity, SplitMergeEvent
from storage.segment.segment_file import Segment

State = Literal["HOLDING", "CREATING", "PUBLISHING", "DONE", "ABANDONED"]

TRANSITIONS: Final[dict[State, frozenset[State]]] = {
    "HOLDING": frozenset({"CREATING", "ABANDONED"}),
    "CREATING": frozenset({"PUBLISHING", "ABANDONED"}),
    "PUBLISHING": frozenset({"DONE", "ABANDONED"}),
    "DONE": frozenset(),
    "ABANDONED": frozenset(),
}


class SplitMergeOwner(Protocol):
    """The owner of the topic's layout and ranges."""

    def publish(self, event: SplitMergeEvent, done: Callable[[Exception | None], None]) -> None:
        """Durably add the children to the layout, then call `done`.

        The error LayoutChanged means that nothing was written. Any other error leaves the layout unknown and fails
        the parents.
        """
        ...

    def switched(self, children: list[RangeLog]) -> None:
        """Called when the children start receiving appends. The parents are now RETIRED."""
        ...

    def retired(self, parent: RangeLog) -> None:
        """Called when a parent is durable, sealed and CLOSED."""
        ...

    def abandoned(self, error: Exception) -> None:
        """Called when the operation fails, with LayoutChanged, an OSError or a parent's KafkaError."""
        ...


class SplitMerge:
    """One split or merge. `parents` are adjacent and in partition order; `spans` are the children's partitions."""

    def __init__(
        self,
        disk: Disk,
        scheduler: Scheduler,
        owner: SplitMergeOwner,
        parents: Sequence[RangeLog],
        spans: Sequence[tuple[int, int]],
        *,
        hooks: RangeHooks,
        config: LogConfig,
        cache: SegmentCache,
    ) -> None:
        covered = [partition for first, last in spans for partition in range(first, last + 1)]
        if covered != list(range(parents[0].first, parents[-1].last + 1)) or not all(
            first <= last for first, last in spans
        ):
            raise ValueError(
                f"{spans} do not cover partitions {parents[0].first}..{parents[-1].last} once each"
            )
        self._disk = disk
        self._scheduler = scheduler
        self._owner = owner
        self._parents = list(parents)
        self._spans = list(spans)
        self._hooks = hooks
        self._config = config
        self._cache = cache
        self._state: State = "HOLDING"
        self._awaited = 0
        self._error: Exception | None = None
        self._segments: list[Segment] = []

    @property
    def state(self) -> State:
        return self._state

    def _change_state(self, state: State) -> None:
        if state not in TRANSITIONS[self._state]:
            raise ValueError(f"a split or merge that is {self._state} cannot become {state}")
        self._state = state

    def start(self) -> None:
        """Start the operation. The owner is notified of the result asynchronously."""
        self._awaited = len(self._parents)
        for parent in self._parents:
            parent.hold_rolls(self._held)

    def stop(self) -> None:
        """Stop at shutdown and leave the files as they are. Recovery handles them."""
        if self._state in ("HOLDING", "CREATING", "PUBLISHING"):
            self._change_state("ABANDONED")
            for segment in self._segments:
                segment.close()

    # Steps.

    def _arrived(self, error: Exception | None) -> bool:
        """Count one completion and return whether it was the last of the current step."""
        self._error = self._error or error
        self._awaited -= 1
        return not self._awaited

    def _ended_parent(self) -> Exception | None:
        for parent in self._parents:
            if parent.state != "OPEN":
                return parent.failure or OSError(f"the log in {parent.directory} is {parent.state.lower()}")
        return None

    def _held(self, error: Exception | None) -> None:
        if self._state != "HOLDING" or not self._arrived(error):
            return
        failed = self._error or self._ended_parent()
        if failed is not None:
            self._abandon(failed)
            return
        try:
            for first, last in self._spans:
                self._segments.append(self._create(first, last))
        except OSError as failure:
            self._abandon(failure)
            return
        self._change_state("CREATING")
        self._awaited = len(self._segments) + 1
        for segment in self._segments:
            self._disk.start_flush(segment.file(), self._created)
        self._disk.start_flush_dir(self._parents[0].directory, self._created)

    def _create(self, first: int, last: int) -> Segment:
        identity = self._identity(first, last)
        parents = tuple(
            log.active.segment_id for log in self._parents if log.first <= last and log.last >= first
        )
        return Segment.create(
            self._disk,
            identity,
            self._hooks.allocate_segment_id(),
            parents,
            self._scheduler.now_ms(),
            self._config,
            self._cache,
        )

    def _identity(self, first: int, last: int) -> RangeIdentity:
        like = self._parents[0].identity
        return RangeIdentity(like.directory, like.topic_id, first, last, like.term)

    def _created(self, error: OSError | None) -> None:
        if self._state != "CREATING" or not self._arrived(error):
            return
        failed = self._error or self._ended_parent()
        if failed is not None:
            self._abandon(failed)
            return
        self._change_state("PUBLISHING")
        event = SplitMergeEvent(
            tuple(log.active.segment_id for log in self._parents),
            tuple(
                (segment.segment_id, *span) for segment, span in zip(self._segments, self._spans, strict=True)
            ),
        )
        self._owner.publish(event, self._published)

    def _published(self, error: Exception | None) -> None:
        if self._state != "PUBLISHING":
            return
        if isinstance(error, LayoutChanged):
            self._abandon(error)
            return
        for parent in self._parents:
            parent.write_queued()
        ended = self._ended_parent()
        if error is None and ended is None:
            self._switch()
            return
        # The layout may include the children, so the parents must accept no more data. A restart recovers from
        # here.
        failure = error or ended
        assert failure is not None
        self._change_state("ABANDONED")
        for parent in self._parents:
            parent.fail(failure if isinstance(failure, OSError) else OSError(str(failure)))
        for segment in self._segments:
            segment.close()
        self._owner.abandoned(failure)

    def _switch(self) -> None:
        partitions: list[PartitionLog] = []
        for parent in self._parents:
            partitions += parent.retire(self._retired(parent))
        first_of_all = self._parents[0].first
        children = []
        for segment, (first, last) in zip(self._segments, self._spans, strict=True):
            before = [log for log in self._parents if log.first <= last and log.last >= first]
            chain = {shared.segment_id: shared for log in before for shared in log.segments}
            children.append(
                RangeLog(
                    self._disk,
                    self._scheduler,
                    self._identity(first, last),
                    self._hooks,
                    self._config,
                    self._cache,
                    [*_overlapping(chain.values(), first, last), segment],
                    partitions[first - first_of_all : last + 1 - first_of_all],
                    before,
                )
            )
        self._change_state("DONE")
        self._owner.switched(children)

    def _retired(self, parent: RangeLog) -> Callable[[], None]:
        return lambda: self._owner.retired(parent)

    def _abandon(self, error: Exception) -> None:
        """Remove the children's files, to which no layout refers, and let the parents continue."""
        self._change_state("ABANDONED")
        for segment in self._segments:
            segment.close()
            with contextlib.suppress(OSError):
                # Startup removes any file that remains.
                self._disk.remove(segment.path)
        for parent in self._parents:
            parent.release_rolls()
        self._owner.abandoned(error)


def _overlapping(segments: Iterable[Segment], first: int, last: int) -> list[Segment]:
    return [segment for segment in segments if segment.header.first <= last and segment.header.last >= first]
