"""A stream of known batches through the fault-injecting sink, and a consumer that watches for partial batches.

Batch k holds the numbers 100k to 100k+99. A consumer must always see all of them or none.
"""

import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from tests.system.spark.harness.topics import Topics
from tests.system.spark.session import run_to_end

BATCH = 100
PARTITIONS = 3


@contextmanager
def batches_stay_atomic(address: str, topic: str) -> Iterator[None]:
    """Poll the topic in the background, and fail if a poll ever sees a partial batch or a duplicate."""
    stop = threading.Event()

    def watch() -> int:
        polls = 0
        with Topics(address) as topics:
            while not stop.wait(0.05):
                numbers = topics.numbers(topic)
                assert len(numbers) == len(set(numbers)), "a record is visible twice"
                sizes = Counter(number // BATCH for number in numbers)
                assert set(sizes.values()) <= {BATCH}, f"a batch is partly visible: {sizes}"
                polls += 1
        return polls

    with ThreadPoolExecutor(1) as pool:
        watcher = pool.submit(watch)
        try:
            yield
        finally:
            stop.set()
        assert watcher.result() > 2


def stream(
    spark: SparkSession, address: str, source: str, tasks: int = 2, per_batch: int = BATCH
) -> DataFrame:
    """On PySpark 4.1, which has no rate limit, a batch holds all the input that exists."""
    limit = {} if spark.version.startswith("4.1.") else {"maxOffsetsPerTrigger": per_batch}
    return (
        spark.readStream.format("sealog")
        .option("kafka.bootstrap.servers", address)
        .option("subscribe", source)
        .option("startingOffsets", "earliest")
        .options(**limit)
        .option("minPartitions", tasks)
        .load()
        .select("key", F.col("value"))
    )


def start(frame: DataFrame, address: str, target: str, folder: Path, fault: str = "", **options: Any) -> Any:
    """Start a query that terminates once it has processed the input that exists now."""
    return (
        frame.writeStream.format("sealog_faulty")
        .option("kafka.bootstrap.servers", address)
        .option("topic", target)
        .option("checkpointLocation", str(folder / "checkpoint"))
        .option("fault", fault)
        .option("fault_file", str(folder / "fault"))
        .options(**options)
        .trigger(availableNow=True)
        .start()
    )


def run(*args: Any, **options: Any) -> None:
    """Run the query to its end. Raises the query's error if it fails."""
    run_to_end(lambda: start(*args, **options))
