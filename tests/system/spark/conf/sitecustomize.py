"""Makes Spark's Python processes import the installed PySpark, which has bytecode.

Spark puts archives of the same sources first on their path. Compiling those costs a second in each process, and every
streaming query starts several.
"""

import sys

sys.path[:] = [entry for entry in sys.path if not entry.endswith(("pyspark.zip", "-src.zip", ".jar"))]

# The message schemas import this testing library if it is installed, which would take half a second in each process.
sys.modules["hypothesis"] = None  # type: ignore[assignment]
