"""The broker's work per operation, measured in function calls so that machine load does not affect the result.

Calls to and from functions of wire, storage, txn and broker count. The event loop and the disk do not. A jump is
either a regression or a deliberate cost; in the second case, update the table.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

from tests.support import compiled
from tests.support.sim.node import SimClient, SimNode, batch
from tests.support.sim.producer import Producer, create_topic, fetch_fields, produce_fields
from wire import codec
from wire.apis import ApiKey
from wire.codec.building import build_request
from wire.errors import ErrorCode

ROOT = Path(__file__).resolve().parents[4]
OURS = tuple(str(ROOT / package) + "/" for package in ("wire", "storage", "txn", "broker"))

TABLE = {
    "plain record": 114,
    "transaction of 1 partition": 627,
    "transaction of 10 partitions": 1005,
    "fetch of 60 batches": 192,
}
"""Calls per operation."""
JUMP = 1.10


class Counter:
    """Counts calls while `active` is set, which excludes the client's own encoding and decoding."""

    def __init__(self) -> None:
        self.calls = 0

    def _event(self, frame: FrameType, event: str, _: Any) -> None:
        if event in ("call", "c_call") and frame.f_code.co_filename.startswith(OURS):
            self.calls += frame.f_code.co_filename not in compiled.SOURCES

    def start(self) -> None:
        sys.setprofile(self._event)

    def stop(self) -> None:
        sys.setprofile(None)


class CountedClient(SimClient):
    def __init__(self, world: SimNode, counter: Counter) -> None:
        self._counter = counter
        self._counting = False
        super().__init__(world.node, world.scheduler)

    def send(self, key: int, version: int, /, *, answered: bool = True, **fields: Any) -> int:
        self._correlation_id += 1
        if answered:
            self._asked.append((key, version, self._correlation_id))
        entity = build_request(key, version, None, **fields)
        frame = codec.encode_request(key, version, self._correlation_id, "sim", entity)
        if self._counting:
            self._counter.start()
        self.session.received(frame)
        self._counter.stop()
        return self._correlation_id

    def write(self, buffers: Any) -> None:
        self._counter.stop()
        super().write(buffers)
        if self._counting:
            self._counter.start()

    def count(self, work: Callable[[], object], times: int) -> float:
        """Return the mean number of calls over `times` runs of `work`, after as many warm-up runs."""
        for _ in range(times):
            work()
        self._scheduler.advance(1_000)
        self._counter.calls = 0
        self._counting = True
        run_until = self._scheduler.run_until

        def counted(done: Callable[[], bool]) -> None:
            self._counter.start()
            try:
                run_until(done)
            finally:
                self._counter.stop()

        self._scheduler.run_until = counted  # type: ignore[method-assign, assignment]
        for _ in range(times):
            work()
        self._counting = False
        self._scheduler.run_until = run_until  # type: ignore[method-assign]
        return self._counter.calls / times


def measure() -> dict[str, float]:
    world = SimNode(flush_delay_ms=0.1)
    client = CountedClient(world, Counter())
    create_topic(client, "t", 10)
    txn = Producer(client, "p", v2=True)
    txn.init()

    def transaction(width: int) -> None:
        assert set(txn.send("t", {p: [b"x" * 100] for p in range(width)}).values()) == {ErrorCode.none}
        assert txn.end(True) is ErrorCode.none

    def plain() -> None:
        answer = client.ask(ApiKey.PRODUCE, 12, **produce_fields("t", {0: batch(b"x" * 100)}))
        assert answer.responses[0].partition_responses[0].error_code is ErrorCode.none

    def fetch() -> None:
        answer = client.ask(ApiKey.FETCH, 12, **fetch_fields("t", 0, 0))
        assert answer.responses[0].partitions[0].records

    return {
        "plain record": client.count(plain, 10),
        "transaction of 1 partition": client.count(lambda: transaction(1), 10),
        "transaction of 10 partitions": client.count(lambda: transaction(10), 10),
        "fetch of 60 batches": client.count(fetch, 5),
    }


def test_calls_per_operation_stay_near_the_baseline() -> None:
    found = measure()
    for name, calls in TABLE.items():
        assert found[name] <= calls * JUMP, f"{name}: {found[name]} calls, the table says {calls}"
        assert found[name] >= calls / JUMP / 1.1, f"{name}: only {found[name]} calls; update the table"
