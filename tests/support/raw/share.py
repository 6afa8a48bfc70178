"""Builds the requests of share consumers and reads their responses, for any kind of connection."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple
from uuid import UUID

from broker.peers.queues import AcknowledgeType
from tests.support.sim.producer import batches
from wire.records.encoding import iterate_records

GAP, ACCEPT, RELEASE, REJECT, RENEW = AcknowledgeType
GROUP_RESOURCE = 32


class Delivery(NamedTuple):
    offset: int
    attempt: int
    value: bytes | None
    """None if the offset has no record."""


def share_topics(
    topic_id: UUID, acknowledgements: Mapping[int, int], partition: int = 0
) -> list[dict[str, Any]]:
    """The `topics` of ShareFetch or ShareAcknowledge for one partition. `acknowledgements` has types by offset."""
    listed = [
        {"first_offset": offset, "last_offset": offset, "acknowledge_types": [int(kind)]}
        for offset, kind in sorted(acknowledgements.items())
    ]
    return [
        {
            "topic_id": topic_id,
            "partitions": [{"partition_index": partition, "acknowledgement_batches": listed}],
        }
    ]


def deliveries(partition: Any) -> list[Delivery]:
    """The acquired offsets in one partition of a ShareFetch response."""
    values = {one.offset: one.value for batch in batches(partition.records) for one in iterate_records(batch)}
    return [
        Delivery(offset, run.delivery_count, values.get(offset))
        for run in partition.acquired_records
        for offset in range(run.first_offset, run.last_offset + 1)
    ]


def ack_list(offsets: Iterable[int]) -> tuple[int, str]:
    """The offset and the metadata with which a transaction acknowledges these records."""
    ordered = sorted(offsets)
    return ordered[-1] + 1, "ack:" + ",".join(map(str, ordered))


def group_settings(group: str, settings: Mapping[str, object]) -> dict[str, Any]:
    """The fields of an IncrementalAlterConfigs request."""
    configs = [{"name": name, "config_operation": 0, "value": str(value)} for name, value in settings.items()]
    return {"resources": [{"resource_type": GROUP_RESOURCE, "resource_name": group, "configs": configs}]}
