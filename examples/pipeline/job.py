"""The pipeline's Spark job: `python -m examples.pipeline.job BOOTSTRAP FOLDER FLIGHTS JARS`.

It reports its progress as JSON lines on standard output. It may be killed and restarted at any point.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from pyspark.sql.streaming import StreamingQuery

from examples.pipeline.queries import (
    CLEAN,
    CLEAN_SCHEMA,
    DELAYS,
    DELAYS_SCHEMA,
    Pipeline,
    batch_size,
    rows_done,
    session,
)

MAX_STARTS = 5
TABLE_INTERVAL_S = 15


def emit(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


class Reporter(threading.Thread):
    """Reports twice per second how many records each step has read."""

    def __init__(self, queries: list[StreamingQuery]) -> None:
        super().__init__(daemon=True)
        self.table_rows = 0
        self._queries = queries
        self._ended = threading.Event()

    def run(self) -> None:
        ended = False
        while not ended:
            ended = self._ended.wait(0.5)
            emit(
                done={query.name: rows_done(query.lastProgress) for query in self._queries}
                | {"table": self.table_rows}
            )

    def finish(self) -> None:
        self._ended.set()
        self.join()


def started(start: Callable[[], StreamingQuery]) -> StreamingQuery:
    """Start a query and wait until it is initialized.

    Spark gives the source's Python process only ten seconds to connect. A busy machine can miss that, so retry.
    """
    for _ in range(MAX_STARTS):
        query = start()
        while query.isActive and "nitializing" in query.status["message"]:
            time.sleep(0.1)
        if "failed to connect back" not in str(query.exception()):
            break
    return query


def main(bootstrap: str, folder: Path, flights: int, jars: str) -> None:
    emit(stage="starting" + ("" if jars else " (the first run downloads Delta Lake)"))
    spark = session(folder, jars)
    pipeline = Pipeline(spark, bootstrap, folder)
    emit(stage="loading the flights")
    pipeline.make_topics()
    pipeline.feed()
    emit(stage="copying the transfers")
    ledger = pipeline.ledger()
    list(ledger.catch_up())
    emit(stage="streaming")
    queries = [started(lambda: pipeline.enrich(batch_size(flights))), started(pipeline.delays)]
    reporter = Reporter(queries)
    reporter.start()
    table = pipeline.table()
    # All steps run concurrently. Each is finished once its predecessor is and it has no input left.
    drained = ThreadPoolExecutor(1).submit(lambda: [query.processAllAvailable() for query in queries])
    finished = False
    while not finished:
        finished = bool(wait([drained], TABLE_INTERVAL_S).done)
        for progress in table.catch_up():
            reporter.table_rows = sum(progress.position.cut.ends.values())
        list(ledger.catch_up())
    drained.result()
    reporter.finish()
    for query in queries:
        query.stop()
    emit(stage="reading the results back")
    pipeline.read(CLEAN, CLEAN_SCHEMA).toPandas().to_pickle(folder / "clean.pickle")
    pipeline.read(DELAYS, DELAYS_SCHEMA).toPandas().to_pickle(folder / "delays.pickle")
    emit(stage="done")
    spark.stop()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4])
