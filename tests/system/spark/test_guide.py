"""Runs the Python examples of docs/guides/spark.md, in order."""

import re
from functools import partial
from pathlib import Path

import pytest

from tests.support.broker_process import CHECKOUT, BrokerProcess
from tests.system.spark.harness.topics import seal
from tests.system.spark.session import retry_slow_start

GUIDE = CHECKOUT / "docs" / "guides" / "spark.md"


@pytest.mark.usefixtures("spark")
def test_the_examples_run(broker: BrokerProcess, tmp_path: Path) -> None:
    examples = re.findall(r"```python\n(.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)
    assert len(examples) >= 5
    names: dict[str, object] = {
        "checkpoint_directory": str(tmp_path / "checkpoint"),
        "data_directory": str(broker.data),
    }
    for number, example in enumerate(examples, start=1):
        if "sealog seal orders" in example:
            seal(broker, "orders")
        code = example.replace("127.0.0.1:9092", broker.address)
        retry_slow_start(partial(exec, compile(code, f"{GUIDE.name}, example {number}", "exec"), names))
