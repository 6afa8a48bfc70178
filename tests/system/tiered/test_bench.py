"""`./run bench tiered` runs at its smallest size."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.broker_process import CHECKOUT
from tests.support.jvm.kafka_process import require_kafka
from tests.support.toolchains import require_minio

SCRIPT = """
import pathlib, sys
from bench import render
from bench.figures import tiered
result = tiered.run(pathlib.Path(sys.argv[1]), **tiered.TINY)
print(render.markdown(result))
assert [target.value > 0 for target in result.targets] == [True] * 3
"""


@pytest.mark.soak
def test_the_benchmark_measures_its_three_targets(tmp_path: Path) -> None:
    require_minio()
    require_kafka()
    subprocess.run([sys.executable, "-c", SCRIPT, str(tmp_path)], cwd=CHECKOUT, check=True)
