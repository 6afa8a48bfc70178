"""An unsupported PySpark version gets a clear error, and does not break Spark's search for data sources."""

import subprocess
import sys

from tests.support.broker_process import CHECKOUT

OLD_PYSPARK = """
import sys, pyspark, pyspark.sql.datasource

# What PySpark 4.0 lacks.
pyspark.__version__ = "4.0.1"
del pyspark.sql.datasource.DataSourceStreamArrowWriter
sys.modules["pyspark.sql.streaming.datasource"] = None

import pyspark_sealog
print(pyspark_sealog.DefaultSource.name())
pyspark_sealog.DefaultSource({})
"""


def test_an_old_pyspark_finds_the_source_and_is_told_which_version_it_needs() -> None:
    run = subprocess.run([sys.executable, "-c", OLD_PYSPARK], cwd=CHECKOUT, capture_output=True, text=True)
    assert run.stdout == "sealog\n"
    assert "needs PySpark 4.1 or newer, but this is PySpark 4.0.1" in run.stderr
