"""A Spark driver in its own process, so that a test can kill it: `python -m tests.system.spark.harness.driver PLAN`.

PLAN is JSON with `master`, `conf`, `folder` and `queries`. The queries run in order; the exit code is 0 if all succeed.
"""

import json
import os
import sys
import traceback
from pathlib import Path

from tests.system.spark.harness.faults import FaultySource
from tests.system.spark.harness.sink_queries import run, stream
from tests.system.spark.session import make_session


def main() -> None:
    plan = json.loads(sys.argv[1])
    spark = make_session(plan["master"], Path(plan["folder"]) / "warehouse", **plan["conf"])
    spark.dataSource.register(FaultySource)
    for query in plan["queries"]:
        frame = stream(spark, query["address"], query["source"], query["tasks"])
        folder = Path(query["folder"])
        folder.mkdir(exist_ok=True)
        run(frame, query["address"], query["target"], folder, query["fault"], **query["options"])
    spark.stop()


if __name__ == "__main__":
    try:
        main()
    except BaseException:  # noqa: BLE001
        # Exit at once, because Py4J's threads would wait forever for a JVM that was killed.
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)
