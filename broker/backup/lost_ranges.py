"""Rebuilds the ranges of a topic that have lost all their replicas, from tiered storage and the newest backup.

Each is replaced by a new Raft group. Its log begins where the remote log ends, and is filled with whatever the backup
has beyond that. See docs/operations/backup.md, "Rebuild a lost range".
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from broker.backup.restore import Target, fill, open_to_clients
from broker.backup.service import Backups, Report
from broker.backup.sources import Source, missing_offsets
from broker.metadata.backups import RESTORING_FIELD, SOURCE_FIELD, history_of
from broker.metadata.records import RangeRecord, stored_range
from broker.metadata.truncations import with_truncation
from broker.peers.transfer import ReplicaStatesRequest, ReplicaStatesResponse
from broker.replicas.topics import ReplicatedTopic
from broker.snapshots.calls import ControllerTerm
from broker.tiering import records as remote_records
from broker.tiering.records import RemoteRecord
from storage.tiered import manifest as layout
from storage.tiered.backups import Spans, TopicBackup
from storage.tiered.manifest import Manifest
from storage.tiered.reader import read_document
from txn import keys
from txn.store import Op, Put
from wire.admin.backups import Progress, Response, Restore
from wire.errors import ErrorCode, KafkaError

TERM_GAP: Final = 100_000
"""No node may remember the lost group's last term, but clients and coordinators refuse a leader of an earlier one."""


class RangeReplacer(Protocol):
    """What a rebuild uses of `ControllerTopics`."""

    def replacement_ops(
        self, group: int, lost: RangeRecord, base_term: int, starts: Mapping[int, int]
    ) -> list[Op]: ...


class LostRanges:
    """One run of a `Restore` request with `lost_ranges`. The constructor and `run` raise KafkaError."""

    def __init__(
        self, term: ControllerTerm, backups: Backups, replacer: RangeReplacer, request: Restore
    ) -> None:
        topic = term.topics.get(request.topics[0]) if len(request.topics) == 1 else None
        if topic is None:
            raise KafkaError(
                ErrorCode.invalid_request, "lost ranges are rebuilt for exactly one existing topic"
            )
        self._term = term
        self._backups = backups
        self._replacer = replacer
        self._request = request
        self._topic: ReplicatedTopic = topic
        self._notices: list[str] = []

    async def run(self, report: Report) -> Response:
        term, topic = self._term, self._topic
        report(Progress("asking the replicas"))
        ranges = {group: term.topics.ranges[group] for group, _ in topic.groups}
        lost = {group: record for group, record in ranges.items() if term.is_leaderless(group)}
        base_terms = {
            group: await self._last_term(group, record) + TERM_GAP for group, record in lost.items()
        }
        indexes = sorted(topic.restoring.union(*(range(one.first, one.last + 1) for one in lost.values())))
        if not indexes:
            raise KafkaError(ErrorCode.invalid_request, f"every range of {topic.name} has a leader")

        report(Progress("checking that all objects exist"))
        stored = remote_records.stored(term.store, topic.id.bytes)
        remote = stored if stored is not None and stored.is_enabled and stored.manifest else None
        source = await self._newest_backup(continues_remote_log=remote is not None)
        if remote is None and source.backup is None:
            message = f"the store has no backup and no tiered records of {topic.name}"
            raise KafkaError(ErrorCode.resource_not_found, message)
        blank = TopicBackup(
            topic=topic.name, topic_id=topic.id, config={}, replication_factor=0, spans={}, size_bytes=0
        )
        backed_up = source.topics[0] if source.topics else blank
        local = whole = {index: self._local_span(index, backed_up, remote) for index in indexes}
        if remote is not None:
            whole = {index: (remote.start(index), end) for index, (_, end) in local.items()}
            await source.check_complete([replace(blank, spans=whole)])
            await self._note_missing(remote, whole)
        await source.check_complete(source.topics)
        self._notices += (
            f"{topic.name}-{index}: any record from offset {end} on is lost, and new records reuse those offsets"
            for index, (_, end) in whole.items()
        )

        def ops() -> Iterator[Op]:
            record = term.store.get(keys.topic(topic.name))
            current = remote_records.stored(term.store, topic.id.bytes)
            if (
                record is None
                or any(stored_range(term.store, group) != one for group, one in lost.items())
                or not all(map(term.is_leaderless, lost))
                or (remote and current and any(current.end(index) != remote.end(index) for index in indexes))
            ):
                raise KafkaError(ErrorCode.invalid_request, f"{topic.name} has changed meanwhile; try again")
            starts = {index: start for index, (start, _) in local.items()}
            for group, one in lost.items():
                yield from self._replacer.replacement_ops(group, one, base_terms[group], starts)
            yield Put(keys.log_starts(topic.name), self._log_starts() | starts)
            kept = {name: value for name, value in record.value.items() if name != SOURCE_FIELD}
            yield Put(keys.topic(topic.name), kept | {RESTORING_FIELD: indexes})
            if current is not None:
                yield remote_records.after_rebuild(current).put()

        if not self._request.dry_run:
            if lost:
                await term.commit(ops)
            targets = [Target(topic.name, replace(backed_up, spans=local), topic.id)]
            ends = await fill(term, targets, report, is_own=True)
            await term.commit(partial(self._truncation_ops, targets[0], ends[topic.name]))
            await open_to_clients(term, targets)
        return Response(
            backups=(source.backup.info,) if source.backup is not None else (),
            topics=(Target(topic.name, replace(blank, spans=whole)).describe(dry_run=self._request.dry_run),),
            notices=tuple(self._notices),
        )

    def _truncation_ops(self, target: Target, ends: Mapping[int, int]) -> Iterator[Op]:
        """Tell queues where the logs end. Only the fill knows that, because attempts may use different backups."""
        term, key = self._term, keys.topic(target.name)
        topic, record = target.topic(term), term.store.get(key)
        ranges = (term.topics.ranges[group] for group, _ in topic.groups)
        base_term = max(one.base_term for one in ranges if ends.keys() & range(one.first, one.last + 1))
        if record is not None and record.value["id"] == topic.id.bytes:
            yield Put(key, with_truncation(record.value, base_term, ends))

    def _log_starts(self) -> dict[int, int]:
        record = self._term.store.get(keys.log_starts(self._topic.name))
        return dict(record.value) if record is not None else {}

    def _local_span(self, index: int, backed_up: TopicBackup, remote: RemoteRecord | None) -> tuple[int, int]:
        """Return the offsets that a partition's new log gets from the backup. Deleted records stay deleted."""
        start, end = backed_up.spans.get(index, (0, 0))
        start = remote.end(index) if remote is not None else max(start, self._log_starts().get(index, 0))
        return start, max(start, end)

    async def _last_term(self, group: int, record: RangeRecord) -> int:
        """Return the highest term of a leaderless range that is known. Raises KafkaError unless it is lost."""
        if record.becomes:
            raise KafkaError(ErrorCode.invalid_request, f"{record.name} is being split or merged")
        view = self._term.view
        terms = [record.base_term, view.of_group(group).epoch, view.epochs.highest(group)]
        for node in sorted(record.holders):
            try:
                response: ReplicaStatesResponse = await self._term.ask(
                    node, ReplicaStatesRequest((group,), False)
                )
            except KafkaError:
                self._notices.append(
                    f"{record.name}: node {node} is down, and will delete its replica if it returns"
                )
                continue
            if response.states[0].last_entry is not None:
                message = f'{record.name} is not lost: node {node} has a replica; see the runbook, "range_leaderless"'
                raise KafkaError(ErrorCode.invalid_request, message)
            self._notices.append(
                f"{record.name}: node {node} has no usable replica, and deletes what is left of it"
            )
            terms.append(response.states[0].term)
        return max(terms)

    async def _newest_backup(self, *, continues_remote_log: bool) -> Source:
        backups, request = self._backups, self._request
        history = history_of(self._term.store, self._topic.name)
        infos = [await backups.find(request.backup)] if request.backup else await backups.all()
        for info in reversed(infos):
            if info.cluster_id == backups.cluster_id and not request.from_tiered:
                backup = await backups.load(info)
                for one in backup.topics:
                    if one.topic_id == self._topic.id and (
                        one.history == history or not continues_remote_log
                    ):
                        return Source(backups.own_store, [one], backup)
        return Source(backups.own_store, [])

    async def _note_missing(self, remote: RemoteRecord, spans: Spans) -> None:
        key = layout.manifest_key(remote.directory, remote.manifest)
        manifest = await self._backups.own_store.read(read_document, key, Manifest)
        self._notices += missing_offsets(manifest, ((index, end) for index, (_, end) in spans.items()))
