"""The pipeline's Spark job: `python -m examples.pipeline.job BOOTSTRAP FOLDER FLIGHTS`.

It reports its progress as JSON lines on standard output. It may be killed and restarted at any point.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable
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


def emit(**fields: object) -> None:
    print(json.dumps(fields), flush=True)


def report(queries: list[StreamingQuery], ended: threading.Event) -> None:
    while not ended.wait(0.5):
        emit(done={query.name: rows_done(query.lastProgress) for query in queries})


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


def main(bootstrap: str, folder: Path, flights: int) -> None:
    spark = session(folder)
    pipeline = Pipeline(spark, bootstrap, folder)
    emit(stage="loading the flights")
    pipeline.make_topics()
    pipeline.feed()
    emit(stage="streaming")
    queries = [
        started(query)
        for query in (lambda: pipeline.enrich(batch_size(flights)), pipeline.delays, pipeline.archive)
    ]
    ended = threading.Event()
    reporter = threading.Thread(target=report, args=(queries, ended), daemon=True)
    reporter.start()
    # The queries run concurrently. Each is finished once its predecessor is and it has no input left.
    for query in queries:
        query.processAllAvailable()
    ended.set()
    reporter.join()
    emit(done={query.name: rows_done(query.lastProgress) for query in queries})
    for query in queries:
        query.stop()
    emit(stage="reading the results back")
    pipeline.read(CLEAN, CLEAN_SCHEMA).toPandas().to_pickle(folder / "clean.pickle")
    pipeline.read(DELAYS, DELAYS_SCHEMA).toPandas().to_pickle(folder / "delays.pickle")
    emit(stage="done")
    spark.stop()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
