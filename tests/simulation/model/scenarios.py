"""The scenarios of the model checker, and their bounds. See `clients` for the scripts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from tests.simulation.model.clients import Script
from tests.simulation.model.layout import CloseRanges, DeleteTopic, Reshape
from tests.simulation.model.oracle import known_as_committed
from tests.simulation.model.shards import COORDINATOR
from tests.simulation.model.world import Fault, Scenario

ONE = {1: "t0"}
TWO = {1: "t0", 2: "t1"}
WIDE = {1: "t01"}

ELECTIONS = Fault.FAILOVER | Fault.LOSS
NETWORK = Fault.DELAY | Fault.REPEAT | Fault.TIMER | Fault.BATCH
STALE_LEADERS = Fault.FAILOVER | Fault.DEPOSED
EVERY_FAULT = ELECTIONS | NETWORK | Fault.DEPOSED | Fault.RESTART | Fault.STALL

SCENARIOS: dict[str, Scenario] = {}
"""The default test run explores these."""


def _add(name: str, versions: str, producer: str | Script, *others: Script, **bounds: Any) -> None:
    """Add a scenario for each of these transaction versions. Its first client is the producer a."""
    first = Script("a", producer) if isinstance(producer, str) else producer
    for version in versions.split():
        clients = tuple(replace(script, v2=version == "v2") for script in (first, *others))
        SCENARIOS[f"{name}-{version}"] = Scenario(clients, **{"ranges": ONE, **bounds})


def _reader(place: str) -> Script:
    return Script("r", f"| read:{place}", after=(known_as_committed("a1"),))


# The protocol itself.
_add("commit", "v1 v2", "init | t0 t1 commit", ranges=TWO, kinds=EVERY_FAULT & ~Fault.RESTART)
_add("two-failures", "v1 v2", "init t0 | commit", faults=2)
_add("join-again", "v1 v2", "init | t0 t1 commit", ranges=WIDE)
_add("abort", "v1 v2", "init | t0 abort t0 commit")
_add("deposed", "v1", "init t0 commit | t0 commit", faults=2, kinds=STALE_LEADERS)
_add("single-broker", "v1 v2", "init | t0 commit t0 commit", kinds=Fault.RESTART)
_add("two-producers", "v2", "init | t0 commit", Script("b", "init | t0 abort"), faults=0)

# Sequence numbers and retried batches.
_add("sequences", "v1 v2", "init | t0 t0 commit", kinds=EVERY_FAULT)
_add("next-transaction", "v1 v2", "init | t0 commit t0 commit", kinds=Fault.LOSS | Fault.REPEAT)
_add("abandoned-write", "v1 v2", "init t0 | t0? abort t0 commit", kinds=Fault.BATCH | Fault.DELAY)

# Changes of the layout.
SPLIT = Reshape((1,), {2: "t0", 3: "t1"})
MERGE = Reshape((1, 2), {3: "t01"})
DELETION = DeleteTopic("u"), CloseRanges((2,))
_add("split", "v1 v2", "init | t0 t1 commit", ranges=WIDE, changes=(SPLIT,), faults=0)
_add("split-loss", "v2", "init t1 | commit", ranges=WIDE, changes=(SPLIT,), kinds=Fault.LOSS, failing=(1, 3))
_add("merge", "v1 v2", "init | t0 t1 commit", ranges=TWO, changes=(MERGE,), faults=0)
_add("merge-loss", "v2", "init t0 | t1 commit", ranges=TWO, changes=(MERGE,), kinds=Fault.LOSS, failing=(2,))
_add(
    "deleted-topic",
    "v2",
    "init t0 u0 | commit",
    ranges={1: "t0", 2: "u0"},
    changes=DELETION,
    kinds=Fault.LOSS,
)

# Consumer offsets, on another shard and on the coordinator's own.
_add("offsets", "v1 v2", "init | g t0 commit", group_shard=1)
_add("aborted-offsets", "v1", "init | g abort g commit", group_shard=1)
_add("local-offsets", "v1 v2", "init | g t0 commit", group_shard=0)

# Two workers acknowledge the same record of a share group.
_WORKER = Script("a", "init g | commit", is_worker=True)
_RIVAL = Script("b", "init | g commit", is_worker=True)
_add("queue", "v1 v2", _WORKER, _RIVAL, group_shard=1, faults=0)
_add("queue-abort", "v2", replace(_WORKER, words="init | g abort g commit"), group_shard=1)
_add(
    "queue-loss",
    "v2",
    replace(_WORKER, words="init g commit |"),
    replace(_RIVAL, durable=True),
    group_shard=1,
)

# Reads.
_add("read", "v2", "init t0 t1 | commit", _reader("t1"), ranges=TWO)
_add(
    "read-deposed",
    "v2",
    "init | t0 commit",
    _reader("t0"),
    faults=2,
    kinds=STALE_LEADERS,
    failing=(COORDINATOR,),
)
_add("read-offsets", "v2", "init g | commit", _reader("g"), group_shard=1)

# A second producer takes the transactional id at any time.
_SUCCESSOR = Script("b", "| init t0 commit", transactional_id="a", after=(), restarts=False)
_add("zombie", "v1 v2", Script("a", "init | t0 commit", restarts=False), _SUCCESSOR, faults=0)
_add(
    "zombie-failover",
    "v2",
    Script("a", "init t0 | commit", restarts=False),
    replace(_SUCCESSOR, words="| init"),
)

# The coordinator aborts a commit that it has not decided, or stops waiting for the participants of an abort (T3).
_ADMINISTRATOR = Script("o", "| force", transactional_id="a", after=())
_DEADLINE = replace(_ADMINISTRATOR, words="| expire")
_add("forced-abort", "v1 v2", "init t0 | commit", _ADMINISTRATOR)
_add("forced-durable", "v2", Script("a", "init t0 | commit", durable=True), _ADMINISTRATOR, faults=0)
_add("late-vote", "v1 v2", "init t0 | commit", _DEADLINE, kinds=Fault.DELAY)
_add("late-outcome", "v1", "init t0 | abort t0 commit", _DEADLINE, kinds=Fault.DELAY)

# Durable transactions and KIP-939.
_add(
    "durable",
    "v1 v2",
    Script("a", "init | t0 g commit", durable=True),
    group_shard=1,
    kinds=Fault.LOSS | Fault.RESTART,
)
_add("two-phase", "v2", Script("a", "init | t0 t0? keep commit", two_phase=True))

# Multi-producer transactions.
_DRIVER = Script("d", "| choose:ab", attempt=1, after=())
_add(
    "multi-producer",
    "v2",
    Script("a", "init | enlist t0 commit", attempt=1),
    Script("b", "init enlist g commit |", attempt=1),
    _DRIVER,
    group_shard=1,
    kinds=Fault.LOSS,
)
_add(
    "excluded-member",
    "v1",
    Script("a", "init enlist t0 commit |", attempt=1),
    Script("b", "init enlist t0 commit |", attempt=1, is_chosen=False),
    replace(_DRIVER, words="| choose:a"),
    failing=(COORDINATOR,),
)
_add(
    "discarded-attempt",
    "v2",
    Script("a", "init enlist t0 | commit choose:a", attempt=1),
    replace(_DRIVER, words="| discard"),
    failing=(COORDINATOR,),
)
_add(
    "stalled-choice",
    "v1",
    Script("a", "init enlist t0 commit | choose:a", attempt=1),
    Script("b", "init enlist t0 commit |", attempt=1, is_chosen=False),
    faults=2,
    kinds=Fault.STALL | Fault.TIMER,
    failing=(COORDINATOR,),
)
_add(
    "stalled-exclusion",
    "v1",
    Script("a", "init enlist t0 | commit", attempt=1),
    Script("b", "| init", transactional_id="a", after=()),
    replace(_DRIVER, words="| discard"),
    kinds=Fault.STALL,
)
_add(
    "two-attempts",
    "v2",
    Script("a", "init enlist t0 commit | choose:a", attempt=1),
    Script("b", "init | enlist t0 commit choose:b", attempt=2),
    kinds=Fault.LOSS,
)


def _larger(name: str, faults: int, kinds: Fault) -> tuple[str, Scenario]:
    return f"{name}-larger", replace(SCENARIOS[name], faults=faults, kinds=kinds)


LARGER = dict(
    [
        _larger("commit-v2", 2, ELECTIONS),
        _larger("queue-v2", 1, ELECTIONS),
        _larger("two-failures-v1", 2, EVERY_FAULT),
        _larger("abort-v1", 2, Fault.LOSS | Fault.RESTART),
        _larger("next-transaction-v1", 1, EVERY_FAULT),
        _larger("next-transaction-v2", 1, EVERY_FAULT),
        _larger("abandoned-write-v1", 1, EVERY_FAULT),
        _larger("abandoned-write-v2", 1, EVERY_FAULT),
    ]
)
"""The soak run also explores these."""
