"""Replaces server-specific values in responses with placeholders, so that transcripts can be compared.

Apart from `differences`, this is the only module that excludes anything from the comparison, and every rule gives
its
reason. Server-assigned ids are numbered in order of appearance, so that a wrong id is still detected.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from tests.support.raw.batches import CONTROL, parse
from tests.system.compare.plain import Plain
from tests.system.compare.side import Side, Step

NO_ID = str(UUID(int=0))
READ_COMMITTED = 1
NO_OFFSET = 1 << 60


class Numbers:
    """Numbers server-assigned values in order of first appearance."""

    def __init__(self, word: str) -> None:
        self._word = word
        self._numbers: dict[Any, int] = {}

    def __call__(self, value: Any) -> str:
        return f"<{self._word} {self._numbers.setdefault(value, len(self._numbers))}>"


@dataclass(frozen=True)
class Place:
    """The partition that a value in a response refers to, as far as the enclosing fields identify one."""

    topic: str = ""
    partition: int = 0


class Normaliser:
    """Normalises the values of one transcript."""

    def __init__(self, side: Side) -> None:
        self._side = side
        self._markers: dict[Place, list[int]] = {}
        self._names = {str(topic_id): name for name, topic_id in side.topics.items()}
        self._producer = Numbers("producer id")
        self._topic_id = Numbers("topic id")
        self._member = Numbers("member id")
        self._session = Numbers("fetch session id")
        self._rules: dict[str, Callable[[Any, Place], Plain]] = {
            # Each server assigns its own producer, topic, member and fetch session ids.
            **dict.fromkeys(("producer_id", "ongoing_txn_producer_id"), self._a_producer_id),
            "v3_and_below_producer_id": self._a_producer_id,
            "producer_id_filters": lambda value, _: [self._producer(each) for each in value],
            "topic_id": lambda value, _: self._topic_id(value) if value not in (None, NO_ID) else None,
            "member_id": self._a_member_id,
            "session_id": lambda value, _: value and self._session(value),
            "leader": self._a_member_id,  # of a classic group
            # Kafka has one broker here, and sealog one or three. Counts and ids are compared relative to all brokers.
            **dict.fromkeys(("replica_nodes", "isr_nodes", "broker_ids"), self._broker_ids),
            **dict.fromkeys(("controller_id", "node_id"), self._a_broker_id),
            "replication_factor": lambda value, _: (
                f"<all {value - len(side.replicas):+}>" if value > 0 else value
            ),
            "brokers": self._brokers,
            # Addresses, directories and on-disk sizes are specific to the run.
            "port": lambda value, _: "<port>" if value > 0 else value,
            "cluster_id": lambda value, _: value and "<cluster id>",
            "log_dir": lambda value, _: value and "<folder>",
            **dict.fromkeys(
                ("total_bytes", "usable_bytes"), lambda value, _: "<bytes>" if value > 0 else value
            ),
            "partition_size": lambda value, _: "<bytes>" if value > 0 else value,
            # Timestamps are masked, but -1 (no timestamp) is compared.
            "log_append_time": _a_moment,
            "transaction_start_time": _a_moment,
            # Error messages are free text and differ. Their error codes are compared.
            "error_message": lambda *_: "<text>",
            "acknowledge_error_message": lambda *_: "<text>",
            "batch_index_error_message": lambda *_: "<text>",
            "documentation": lambda value, _: value and "<text>",
            # The features epoch depends on each server's own history.
            "finalized_features_epoch": lambda value, _: "<epoch>" if value >= 0 else value,
            # Each server advances leader epochs on different events, so only their relative order is compared.
            **dict.fromkeys(
                ("leader_epoch", "current_leader_epoch", "last_fetched_epoch"), self._a_leader_epoch
            ),
            # Transaction markers occupy offsets in Apache Kafka, and sealog has none. See docs/design.md, "Reading
            # without markers".
            **dict.fromkeys(
                (
                    "base_offset",
                    "high_watermark",
                    "last_stable_offset",
                    "log_start_offset",
                    "fetch_offset",
                    "end_offset",
                    "low_watermark",
                    "current_txn_start_offset",
                ),
                self._an_offset,
            ),
        }

    def request(self, step: Step) -> Plain:
        return self._walk(step, step.request, Place())

    def answer(self, step: Step) -> Plain:
        return self._walk(step, step.answer, Place())

    def _walk(self, step: Step, value: Plain, place: Place) -> Plain:
        if isinstance(value, list):
            return [self._walk(step, each, place) for each in value if self._is_of_the_case(step, each)]
        if not isinstance(value, dict):
            return value
        place = self._within(value, place)
        if step.api == "fetch" and isinstance(value.get("records"), bytes | None) and "records" in value:
            value = self._delivered(step, value, place)
        found: dict[str, Plain] = {}
        for name, each in value.items():
            rule = self._rules.get(name)
            if name == "offset" and step.api in ("list_offsets", "delete_records"):
                rule = self._an_offset
            if name == "leader_epoch" and each == 0 and "share" in step.api:
                # These APIs send 0 for no epoch, which in Kafka cannot be told from a topic's first.
                each = self._side.epochs.get(place.topic, [0])[0]
            if name == "partitions" and step.api == "describe_transactions":
                each = sorted(each)  # Kafka keeps these in a set
            if name == "records" and isinstance(each, bytes):
                # A request's records contain the producer id, so only their length is compared.
                each = f"<{len(each)} bytes>"
            found[name] = self._walk(step, each, place) if rule is None else rule(each, place)
        return found

    def _within(self, value: dict[str, Plain], place: Place) -> Place:
        topic, partition = place.topic, place.partition
        for name in ("topic", "name", "topic_name", "topic_id"):
            named = value.get(name)
            if isinstance(named, str) and named:
                topic = self._names.get(named, named)
        for name in ("partition", "index", "partition_index"):
            if isinstance(value.get(name), int):
                partition = value[name]
        return Place(topic, partition)

    def _is_of_the_case(self, step: Step, value: Plain) -> bool:
        """Filter listings, which also contain objects that other cases created."""
        of_all = {
            "metadata": "name",
            "describe_log_dirs": "name",
            "list_config_resources": "resource_name",
            "list_groups": "group_id",
            "list_transactions": "transactional_id",
            "describe_topic_partitions": "name",
        }
        named = value.get(of_all.get(step.api, "")) if isinstance(value, dict) else None
        return not named or named.startswith(f"{self._side.case}.")

    # -- rules

    def _a_producer_id(self, value: int, _: Place) -> Plain:
        return value if value < 0 else self._producer(value)

    def _broker_ids(self, value: list[int], _: Place) -> Plain:
        return "<all brokers>" if sorted(value) == sorted(self._side.replicas) else value

    def _a_broker_id(self, value: int, _: Place) -> Plain:
        return "<a broker>" if value in self._side.replicas else value

    def _brokers(self, value: list[dict[str, Plain]], _: Place) -> Plain:
        """Reduce a list with each broker once, on its own port, to the remaining fields."""
        ports = [int(address.rpartition(":")[2]) for address in self._side.bootstrap.split(",")]
        listed = [(each.get("node_id", each.get("broker_id")), each["port"]) for each in value]
        if sorted(listed) != sorted(zip(self._side.replicas, ports, strict=True)):
            return value
        rest = [
            {name: one for name, one in each.items() if name not in ("node_id", "broker_id", "port")}
            for each in value
        ]
        return rest[:1] if all(each == rest[0] for each in rest) else rest

    def _a_member_id(self, value: str, _: Place) -> Plain:
        return self._member(value) if value else value

    def _a_leader_epoch(self, value: int, place: Place) -> Plain:
        known = self._side.epochs.get(place.topic)
        if value < 0 or known is None:
            return value
        if value in known:
            return f"<epoch {known.index(value) - len(known) + 1}>"
        return "<a later epoch>" if value > known[-1] else "<an epoch between>"

    def _an_offset(self, value: int, place: Place) -> Plain:
        if not 0 < value < NO_OFFSET:
            return value
        if place not in self._markers:
            self._markers[place] = self._side.markers(place.topic, place.partition)
        return value - sum(marker < value for marker in self._markers[place])

    def _delivered(self, step: Step, value: dict[str, Plain], place: Place) -> dict[str, Plain]:
        """Reduce fetched records to what a client delivers, without markers or aborted records, and its next
        position.

        Apache Kafka returns aborted records and lists them in `aborted_transactions`, while sealog omits them. See
        docs/design.md, "Reading without markers".
        """
        committed = step.request.get("isolation_level") == READ_COMMITTED
        dropped: dict[int, list[int]] = {}
        for each in value.get("aborted_transactions") or ():
            dropped.setdefault(each["producer_id"], []).append(each["first_offset"])
        batches = []
        position = None
        for each in parse(value["records"] or b""):
            position = each.last_offset + 1
            firsts = dropped.get(each.pid, [])
            if each.is_control:
                # A marker ends its producer's transaction. The next one may commit even if this one aborted.
                if firsts and firsts[0] <= each.base_offset:
                    firsts.pop(0)
            elif not (committed and firsts and firsts[0] <= each.base_offset):
                batches.append(
                    {
                        "base_offset": each.base_offset,
                        "end_offset": each.last_offset,
                        "attributes": each.attributes,
                        "producer_id": each.pid,
                        "epoch": each.epoch,
                        "sequence": each.sequence,
                        "leader_epoch": each.leader_epoch,
                        "whole": each.crc_ok,
                        "values": each.values if not each.attributes & 7 else each.count,
                    }
                )
        assert not any(batch["attributes"] & CONTROL for batch in batches)
        kept = {name: each for name, each in value.items() if name != "aborted_transactions"}
        return kept | {
            "records": batches if value["records"] is not None else None,
            "position": position and self._an_offset(position, place),
        }


def _a_moment(value: int | None, _: Place) -> Plain:
    return "<moment>" if value is not None and value > 0 else value
