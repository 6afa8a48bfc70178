"""Turns the source's options into partitions and offset ranges, and detects data loss before any task runs."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Mapping

from pyspark_sealog.client.cluster import Cluster
from pyspark_sealog.client.partitions import OffsetRange
from pyspark_sealog.errors import DataLossError, OptionError, UnknownTopicError
from pyspark_sealog.source.cuts import Cut
from pyspark_sealog.source.logs import Log
from pyspark_sealog.source.offsets import Offsets
from pyspark_sealog.source.options import Boundary, SourceOptions
from wire.client.metadata import EARLIEST, LATEST, TopicPartition

_logger = logging.getLogger(__name__)


def find_partitions(log: Log, options: SourceOptions, *, must_exist: bool) -> list[TopicPartition]:
    """Return the existing partitions that the query subscribes to, sorted.

    Raises:
        UnknownTopicError: `must_exist` is set, and `subscribe` or `assign` names something that does not exist.
    """
    names = [*options.topics, *(part.topic for part in options.assigned)]
    if options.pattern is not None:
        names = [name for name in log.topic_names() if re.fullmatch(options.pattern, name)]
    topics = log.describe_topics(names)
    parts = {TopicPartition(name, index) for name, info in topics.items() for index in range(info.partitions)}
    missing = [*(set(options.topics) - set(topics)), *(set(options.assigned) - parts)]
    if missing and must_exist:
        kind = "partition" if options.assigned else "topic"
        raise UnknownTopicError(f"{kind} {_listed(missing)} does not exist at {options.location}")
    return sorted(parts.intersection(options.assigned) if options.assigned else parts)


def resolve(
    log: Log, options: SourceOptions, parts: list[TopicPartition], boundary: Boundary, side: str
) -> Offsets:
    """Convert a boundary to one offset per partition. `side` is "starting" or "ending".

    Raises:
        OptionError: The boundary lists other partitions than `parts`, or no record matches a starting timestamp.
    """
    if boundary.time_ms is not None:
        return _by_time(log, options, dict.fromkeys(parts, boundary.time_ms), side)
    if boundary.times_ms is not None:
        _check_partitions(parts, boundary.times_ms, f"{side}OffsetsByTimestamp")
        return _by_time(log, options, boundary.times_ms, side)
    if boundary.offsets is not None:
        _check_partitions(parts, boundary.offsets, f"{side}Offsets")
        sentinels = {part: offset for part, offset in boundary.offsets.items() if offset < 0}
        return dict(boundary.offsets) | log.list_offsets(sentinels)
    assert boundary.offset is not None
    return log.list_offsets(dict.fromkeys(parts, boundary.offset))


def take_snapshot(log: Log, options: SourceOptions, parts: Iterable[TopicPartition]) -> Cut:
    """Return a snapshot of the topics of `parts`. It includes the partitions that were added since, unless assigned."""
    assert isinstance(log, Cluster)
    cut = Cut.of_snapshot(log.take_snapshot(part.topic for part in parts))
    if options.assigned:
        return cut.up_to({part: cut.ends[part] for part in options.assigned if part in cut.ends})
    return cut


def _check_partitions(parts: list[TopicPartition], listed: Iterable[TopicPartition], option: str) -> None:
    problems = []
    if missing := set(parts) - set(listed):
        problems.append(f"{_listed(missing)} is missing")
    if extra := set(listed) - set(parts):
        problems.append(f"{_listed(extra)} is not subscribed")
    if problems:
        raise OptionError(
            f"option {option} must list exactly the subscribed partitions: {'; '.join(problems)}"
        )


def _by_time(log: Log, options: SourceOptions, times_ms: Mapping[TopicPartition, int], side: str) -> Offsets:
    offsets = log.list_offsets(times_ms)
    unmatched = [part for part, offset in offsets.items() if offset < 0]
    if unmatched and side == "starting" and not options.late_start_is_latest:
        raise OptionError(
            f"{_listed(unmatched)} has no record at or after the starting timestamp; "
            "set startingOffsetsByTimestampStrategy=latest to start at the end instead"
        )
    return offsets | log.list_offsets(dict.fromkeys(unmatched, LATEST))


def readable_ranges(log: Log, options: SourceOptions, start: Offsets, end: Offsets) -> list[OffsetRange]:
    """Return one range per partition, possibly empty, cut to the records that still exist.

    A partition that is missing from `start` is new, and is read from its log start.

    Raises:
        DataLossError: Records or partitions are gone, and `failOnDataLoss` is true.
    """
    topics = log.describe_topics(part.topic for part in end)
    present = [
        part for part in end if part.topic in topics and part.partition < topics[part.topic].partitions
    ]
    if gone := {*start, *end} - set(present):
        report_data_loss(options, f"{_listed(gone)} no longer exists or is no longer subscribed")
    earliest = log.list_offsets(dict.fromkeys(present, EARLIEST))
    latest = log.list_offsets(dict.fromkeys(present, LATEST))
    ranges = []
    for part in present:
        stop = end[part]
        first = start.get(part, min(earliest[part], stop))
        if first > stop:
            report_data_loss(options, f"{part}: start offset {first} is after end offset {stop}")
        elif first < min(stop, earliest[part]):
            report_data_loss(
                options, f"{part}: offsets {first} to {min(stop, earliest[part]) - 1} were deleted"
            )
            first = earliest[part]
        if stop > latest[part]:
            report_data_loss(
                options,
                f"{part} ends at offset {latest[part]}, before {stop}; the topic may have been recreated",
            )
            stop = latest[part]
        ranges.append(OffsetRange(part, min(first, stop), stop))
    return ranges


def report_data_loss(options: SourceOptions, problem: str) -> None:
    """Raise DataLossError, or only log a warning if `failOnDataLoss` is false."""
    if options.fail_on_data_loss:
        raise DataLossError(f"{problem}. Set failOnDataLoss=false to continue with the remaining records")
    _logger.warning("data loss (failOnDataLoss=false): %s", problem)


def _listed(items: Iterable[object]) -> str:
    return ", ".join(sorted(map(str, items)))
