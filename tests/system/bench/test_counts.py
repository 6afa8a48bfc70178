"""No operation exceeds its recorded instruction count, or falls so far below it that the record is stale."""

from __future__ import annotations

import pytest

from broker.api.data import produce
from tests.support.left_out import leave_out
from tests.system.bench.counts import OPERATIONS, PYTHON, TIMES, count, recorded
from tests.system.bench.metrics_cost import measure
from wire.records.batch import validate_produced

JUMP = 0.05


def hold_to_the_record(name: str) -> None:
    if PYTHON not in recorded():
        leave_out("left out: no counts of instructions", f"none of Python {PYTHON}: ./run counts --record")
    advice = f"./run counts '{name}' --top 20 says where they go; use --record if the change is intended"
    each = count(OPERATIONS[name]()).total() / TIMES
    assert each == pytest.approx(recorded()[PYTHON][name], rel=JUMP), advice


@pytest.mark.parametrize("name", OPERATIONS)
def test_instruction_counts_match_the_recorded_ones(name: str) -> None:
    hold_to_the_record(name)


def test_a_batch_that_is_checked_twice_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    checks = {"first": validate_produced, "second": produce.validate_batch}
    twice = eval("lambda batch, *rest: [first(batch), second(batch, *rest)][1]", checks)
    monkeypatch.setattr(produce, "validate_batch", twice)  # built with eval, because test code is not counted
    with pytest.raises(AssertionError, match="says where they go"):
        hold_to_the_record("transaction, 50 partitions")


@pytest.mark.parametrize("name", ["produce, 1 partition", "transaction, 1 partition", "fetch, 1 batch"])
def test_metrics_add_at_most_three_percent(name: str) -> None:
    """The smallest operations have the highest share."""
    if PYTHON not in recorded():
        leave_out("left out: no counts of instructions", f"none of Python {PYTHON}: ./run counts --record")
    assert 0 < measure(name).overhead <= 0.03, "python -m tests.system.bench.metrics_cost shows the figures"
