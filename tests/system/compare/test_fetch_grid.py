"""Fetch waits when Kafka waits, and returns the same records, over a grid of limits, waits and isolation levels."""

import time
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from typing import NamedTuple

import pytest

from tests.support.raw.batches import batch, parse
from tests.system.compare.servers import KAFKA, SEALOGS, Servers
from tests.system.compare.side import Side
from tests.system.compare.suites.data import fetch

pytestmark = pytest.mark.xdist_group("compare")

VALUE = bytes(1_000)
BATCH_BYTES = len(batch([VALUE]))
WAIT_MS, LONG_WAIT_MS = 1_000, 10_000
LOGS = ("plain", "two-partitions", "open", "aborted")
"""Four batches per partition. In the last two logs, the second half belongs to a transaction."""


class Point(NamedTuple):
    """One request. Sizes are in batches."""

    min_size: float
    partition_limit: float
    response_limit: float
    committed: bool
    may_wait: bool


LIMITS = (0.5, 2.5, 100)
GRID = [Point(*one) for one in product((0, 1, 2.5, 4, 5), LIMITS, LIMITS, (False, True), (False, True))]


def write(side: Side, log: str) -> dict[tuple[str, int], int]:
    """Create the log, and return the offsets to fetch."""
    topic = side.topic(partitions=2)
    side.values(topic, VALUE, VALUE)
    if log in ("open", "aborted"):
        producer = side.transactions(timeout_ms=600_000)
        producer.produce(topic, [VALUE])
        producer.produce(topic, [VALUE], sequence=1)
        assert side.quiet.list_offset(topic, 0, -1) == 4
        if log == "aborted":
            producer.abort()
            side.settled(topic)
    else:
        side.values(topic, VALUE, VALUE)
    if log == "two-partitions":
        side.values(topic, *[VALUE] * 4, partition=1)
    return {(topic, 0): 0, (topic, 1): 0}


def observe(side: Side, offsets: dict, point: Point, wait_ms: int) -> tuple[bool, list[int]]:
    """Return whether the request waited, and the offsets that an application gets from the first partition."""
    with Side(side.server, side.bootstrap, side.case) as connection:
        began = time.monotonic()
        answer = fetch(
            connection,
            12,
            offsets,
            committed=point.committed,
            max_wait_ms=wait_ms if point.may_wait else 0,
            min_bytes=int(point.min_size * BATCH_BYTES),
            max_bytes=int(point.response_limit * BATCH_BYTES),
            partition_max_bytes=int(point.partition_limit * BATCH_BYTES),
        )
        has_waited = time.monotonic() - began > 0.99 * wait_ms / 1000
    first = answer.responses[0].partitions[0]
    assert not first.error_code
    aborted_from = min((one.first_offset for one in first.aborted_transactions or ()), default=4)
    found = [one.base_offset for one in parse(first.records) if not one.is_control]
    return has_waited, [offset for offset in found if offset < aborted_from]


@pytest.mark.parametrize("log", LOGS)
def test_fetch_waits_and_returns_as_kafka_does(servers: Servers, log: str) -> None:
    sides = {name: Side(name, servers.address(name), f"grid-{log}") for name in (KAFKA, *SEALOGS)}
    try:
        offsets = {name: write(side, log) for name, side in sides.items()}

        def differences(points: list[Point], wait_ms: int) -> dict[Point, dict]:
            with ThreadPoolExecutor(48) as threads:
                asked = {
                    point: {
                        name: threads.submit(observe, sides[name], offsets[name], point, wait_ms)
                        for name in sides
                    }
                    for point in points
                }
            seen = {point: {name: one.result() for name, one in asked[point].items()} for point in points}
            return {point: by for point, by in seen.items() if any(by[name] != by[KAFKA] for name in SEALOGS)}

        # On a busy machine, a slow response looks like one that waited. A longer wait tells them apart.
        assert differences(list(differences(GRID, WAIT_MS)), LONG_WAIT_MS) == {}
    finally:
        for side in sides.values():
            side.close()
