"""`./run counts`: counts the bytecode instructions that the broker executes per operation.

Brokers run in virtual time, so for a given minor version of Python the counts are the same on every machine and under
any load. Python code in libraries is counted. C code, the kernel and the modules that `wire.native` lists are not, even
if those run interpreted.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections import Counter
from collections.abc import Callable, Container
from functools import partial
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from tests.simulation.actors.actor import fetch_fields, produce_fields
from tests.simulation.cluster.harness.sim_ranges import SimRanges
from tests.support import compiled
from tests.support.sim.node import SimNode, batch
from tests.system.bench.cluster_load import ClusterLoad
from wire.apis import ApiKey
from wire.errors import ErrorCode

ROOT = Path(__file__).resolve().parents[3]
TABLE = Path(__file__).with_suffix(".json")
PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
TIMES = 100
WARM_UP = 10
VALUE = bytes(1024)
OTHER = "x#other"
"""A second transactional id in the shard of the first."""
_BROKER = tuple(f"{ROOT / name}/" for name in ("broker", "raftish", "storage", "txn"))
_TESTS = f"{ROOT / 'tests'}/"

Operation = Callable[[], None]


class Client:
    """Works on topic `t` with the requests that the Java client sends: one per leader, with transactions v2."""

    def __init__(self, partitions: int, nodes: int = 1) -> None:
        if nodes == 1:
            self.world: SimNode | SimRanges = SimNode()
            self.coordinator = self.world.client()
            topic = {"name": "t", "num_partitions": partitions, "replication_factor": 1}
            self.coordinator.ask(ApiKey.CREATE_TOPICS, 7, topics=(topic,), timeout=30_000)
            self.leaders = {self.coordinator: list(range(partitions))}
        else:
            cluster = self.world = SimRanges(1, nodes=nodes, segment_bytes=1 << 30)
            cluster.create_topic("t", partitions)
            cluster.whole()
            self.coordinator = cluster.client(cluster.coordinator_of("x").node_id)
            self.leaders = {cluster.client(cluster.leader("t", at)[0]): [at] for at in range(partitions)}
        self.me = self._init("x")

    def _init(self, name: str) -> Any:
        return self.coordinator.ask(
            ApiKey.INIT_PRODUCER_ID, 4, transactional_id=name, transaction_timeout=60_000
        )

    def _begin(self, name: str, me: Any) -> None:
        data = batch(
            VALUE, producer_id=me.producer_id, epoch=me.producer_epoch, sequence=0, transactional=True
        )
        self.produce(data, name)

    def _commit(self, name: str, me: Any) -> Any:
        whose = {"transactional_id": name, "producer_id": me.producer_id, "producer_epoch": me.producer_epoch}
        answer = self.coordinator.ask(ApiKey.END_TXN, 5, **whose, committed=True)
        assert answer.error_code is ErrorCode.none
        return answer

    def leave_open(self) -> Operation:
        """Open another producer's transaction on all partitions, and return a function that commits it."""
        other = self._init(OTHER)
        self._begin(OTHER, other)
        return partial(self._commit, OTHER, other)

    def produce(self, data: bytes = batch(VALUE), name: str | None = None) -> None:
        for leader, partitions in self.leaders.items():
            fields = produce_fields("t", dict.fromkeys(partitions, data), transactional_id=name)
            parts = leader.ask(ApiKey.PRODUCE, 12, **fields).responses[0].partition_responses
            assert {part.error_code for part in parts} == {ErrorCode.none}

    def transact(self) -> None:
        self._begin("x", self.me)
        self.me = self._commit("x", self.me)

    def fetching(self, batches: int) -> Operation:
        for _ in range(batches):
            self.transact()
        return partial(self._fetch, batches)

    def _fetch(self, batches: int) -> None:
        fields = fetch_fields("t", {0: 0}, committed=True, max_wait_ms=0, max_bytes=1 << 20)
        answer = self.coordinator.ask(ApiKey.FETCH, 11, **fields)
        assert len(answer.responses[0].partitions[0].records) > batches * len(VALUE)


OPERATIONS: dict[str, Callable[[], Operation]] = {
    "produce, 1 partition": lambda: Client(1).produce,
    "transaction, 1 partition": lambda: Client(1).transact,
    "transaction, 4 partitions": lambda: Client(4).transact,
    "transaction, 50 partitions": lambda: Client(50).transact,
    "fetch, 1 batch": lambda: Client(1).fetching(1),
    "fetch, 100 batches": lambda: Client(1).fetching(100),
    "three nodes: produce, 1 partition": lambda: Client(1, nodes=3).produce,
    "three nodes: transaction, 16 producers": lambda: ClusterLoad().transact,
}


def count(
    operation: Operation,
    times: int = TIMES,
    lines: Callable[[str], Container[int]] | None = None,
    on_instruction: Callable[[], None] | None = None,
) -> Counter[CodeType]:
    """Count instructions by function over `times` operations, background work included, after a warm-up.

    Args:
        lines: Returns the line numbers to count in a source file. By default, all lines count.
        on_instruction: Called for each instruction that is counted.
    """
    for _ in range(WARM_UP):
        operation()
    # Keyed by id, because hashing a code object takes longer than the instruction that is counted.
    codes: dict[int, CodeType] = {}
    executed: dict[int, int] = {}

    def called(frame: FrameType, *_: object) -> Any:
        code = frame.f_code
        file, key = code.co_filename, id(code)
        if file in compiled.SOURCES:
            return None
        caller = frame.f_back
        while caller is not None and caller.f_code.co_filename in compiled.SOURCES:
            caller = caller.f_back
        by_the_broker = caller is not None and caller.f_trace_opcodes
        if not (file.startswith(_BROKER) or (by_the_broker and not file.startswith(_TESTS))):
            return None

        counted = lines(file) if lines is not None else None

        def step(frame: FrameType, event: str, _: object) -> Any:
            if event == "opcode" and (counted is None or frame.f_lineno in counted):
                executed[key] += 1
                if on_instruction is not None:
                    on_instruction()
            return frame.f_trace

        codes[key] = code
        executed.setdefault(key, 0)
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return step

    before = sys.gettrace()
    sys.settrace(called)
    try:
        for _ in range(times):
            operation()
    finally:
        sys.settrace(before)
    found: Counter[CodeType] = Counter()
    for key, code in codes.items():
        found[code] += executed[key]
    return found


def recorded() -> dict[str, dict[str, int]]:
    """Return the recorded counts, by Python version and operation."""
    return json.loads(TABLE.read_text(encoding="utf-8"))


def main() -> None:
    parser = argparse.ArgumentParser(prog="./run counts", description=__doc__)
    parser.add_argument("words", nargs="?", default="", help="only the operations with this in their names")
    parser.add_argument("--top", type=int, default=0, metavar="N", help="the N functions that spend most")
    parser.add_argument("--record", action="store_true", help=f"write them to {TABLE.name}, for the suite")
    options = parser.parse_args()
    table = recorded()
    known = table.setdefault(PYTHON, {})
    for name in (name for name in OPERATIONS if options.words in name):
        operation = OPERATIONS[name]()
        found = count(operation)
        each = found.total() // TIMES
        print(f"{name:<40}{each:>8,}" + (f"{each / known[name] - 1:>+8.1%}" if name in known else ""))
        if isinstance(load := getattr(operation, "__self__", None), ClusterLoad):
            messages = {"messages": load.messages.total(), **dict(load.messages.most_common())}
            print(
                "   ", ", ".join(f"{sent / (WARM_UP + TIMES):.1f} {kind}" for kind, sent in messages.items())
            )
        for code, spent in found.most_common(options.top):
            print(f"    {spent // TIMES:>7,}  {Path(code.co_filename).stem}: {code.co_qualname}")
        known[name] = each
    if options.record:
        TABLE.write_text(json.dumps(table, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
