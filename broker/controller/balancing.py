"""Automatic splits and merges: applies `layout_policy` to the reported loads, or only logs its advice.

A change creates Raft groups and needs elections, so the balancer runs one at a time in the whole cluster. It starts
none while another change runs, a node is down, or replicas are moving. It makes no decision for a topic with an unknown
load, and keeps at least one range per node, so that all nodes share the topic's load. After a failed change it leaves
the topic alone for the merge cooldown.

Only busy topics and topics with more ranges than nodes are examined, so idle topics cost nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

from broker.controller.layout_requests import LayoutRequests
from broker.metadata.layout_policy import Arranged, Decision, RangeLoad, decide
from broker.metadata.records import RangeRecord
from broker.replicas import loads
from broker.replicas.topics import RangeTopics, ReplicatedTopic
from broker.replicas.view import RangesView
from storage.io.clock import Periodic, Scheduler
from wire.errors import KafkaError

log = logging.getLogger("sealog")

UNKNOWN: Final = "its leader has not reported its load yet"

Advised = tuple[str, int, int, int]


def held_back(ranges: Iterable[RangeRecord], away: Collection[int]) -> str:
    """Return why no automatic change may start now, or an empty string if one may."""
    if away:
        return f"node {min(away)} is away"
    for one in ranges:
        if one.becomes:
            return f"{one.topic} {one.first}-{one.last} is being changed"
        if one.desired or one.target or len(one.replicas) > one.factor:
            return f"replicas of {one.topic} {one.first}-{one.last} move"
        if len(one.replicas) < one.factor:
            return f"{one.topic} {one.first}-{one.last} has {len(one.replicas)} of {one.factor} replicas"
    return ""


class RangeBalancer:
    """Evaluates the split and merge policy periodically, for one controller term."""

    def __init__(
        self,
        topics: RangeTopics,
        layouts: LayoutRequests,
        scheduler: Scheduler,
        view: RangesView,
        reported: loads.Loads,
    ) -> None:
        self._topics = topics
        self._layouts = layouts
        self._scheduler = scheduler
        self._view = view
        self._automatic = topics.config.layout_automatic
        """Apply the decisions instead of logging them."""
        self.loads = reported
        self._is_changing = False
        self._not_before_ms: dict[str, int] = {}
        """For each topic whose last change failed, the monotonic time before which it is left alone."""
        self._advised: dict[str, set[Advised]] = {}
        """The advice that has been logged already, by topic."""
        Periodic(scheduler, topics.config.layout_check_interval_ms, self.reconcile)

    def advice(self, topic: ReplicatedTopic) -> list[Decision]:
        """Return the splits and merges that the load of `topic` suggests, each with its reason and what delays it."""
        reason = self._held_back() if self._automatic else ""
        return [
            replace(one, reason=f"{one.reason}; later: {reason}") if reason and one.action != "none" else one
            for one in self._decisions(topic)
        ]

    def _held_back(self) -> str:
        return held_back(self._topics.ranges.values(), self._view.down_nodes())

    # fault point: balancer.can-start-change
    def _can_start_change(self) -> bool:
        return not self._is_changing and not self._held_back()

    # fault point: balancer.evaluate-topic
    def _decisions(self, topic: ReplicatedTopic) -> list[Decision]:
        carried = self._range_load(topic)
        if carried is None:
            return [Decision("none", first, last, UNKNOWN) for first, last in topic.spans]
        # A merge would undo an explicit replica assignment.
        assigned = any(self._topics.ranges[group].assigned for group, _ in topic.groups)
        policy = replace(
            loads.POLICY, min_ranges=len(carried) if assigned else len(self._view.members.voters())
        )
        return decide(carried, policy, self._scheduler.now_ms())

    def _range_load(self, topic: ReplicatedTopic) -> list[RangeLoad] | None:
        found = []
        for group, _ in topic.groups:
            record, told = self._topics.ranges[group], self.loads.of(group, self._view.of_group(group).leader)
            if told is None:
                return None
            load, since_ms = told
            found.append(
                RangeLoad(
                    record.first,
                    record.last,
                    load.bytes_per_s,
                    load.flush_ms,
                    max(since_ms, record.created_ms),
                    dict(load.sizes),
                    frozenset(record.replicas),
                )
            )
        return found

    def reconcile(self) -> None:
        topics = self._candidates()
        self._advised = {name: said for name, said in self._advised.items() if name in topics}
        may_act = bool(topics) and self._automatic and self._can_start_change()
        now_ms = self._scheduler.monotonic_ms()
        self._not_before_ms = {name: at_ms for name, at_ms in self._not_before_ms.items() if at_ms > now_ms}
        for name, topic in topics.items():
            changes = [one for one in self._decisions(topic) if one.action != "none"]
            self._log_advice(topic, changes)
            if may_act and changes and name not in self._not_before_ms:
                self._act(topic, changes[0])
                may_act = False

    def _candidates(self) -> dict[str, ReplicatedTopic]:
        busy = {self._topics.ranges[group].topic for group in self.loads.busy if group in self._topics.ranges}
        names = sorted(busy | self._topics.with_more_ranges_than(len(self._view.members.voters())))
        return {name: topic for name in names if (topic := self._topics.get(name)) is not None}

    def _log_advice(self, topic: ReplicatedTopic, changes: list[Decision]) -> None:
        if self._automatic:
            return
        advised: set[Advised] = {(one.action, one.first, one.last, one.at) for one in changes}
        for one in changes:
            if (one.action, one.first, one.last, one.at) not in self._advised.get(topic.name, ()):
                log.warning(
                    "%s: a %s of %d-%d is advised: %s",
                    topic.name,
                    one.action,
                    one.first,
                    one.last,
                    one.reason,
                )
        self._advised[topic.name] = advised

    # fault point: balancer.start-change
    def _act(self, topic: ReplicatedTopic, change: Decision) -> None:
        log.warning(
            "%s: %s of %d-%d: %s", topic.name, change.action, change.first, change.last, change.reason
        )
        self._is_changing = True
        done = partial(self._changed, topic.name)
        if change.action == "split":
            self._layouts.split(topic, [change.at], done)
        else:
            self._layouts.merge(topic, change.first, change.last, done)

    def _changed(self, name: str, result: Arranged | KafkaError) -> None:
        self._is_changing = False
        if isinstance(result, KafkaError):
            log.warning(
                "the automatic split or merge of %s failed and is postponed: %s", name, result.message
            )
            self._not_before_ms[name] = self._scheduler.monotonic_ms() + loads.POLICY.merge_cooldown_ms
