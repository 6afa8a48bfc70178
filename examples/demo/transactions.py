"""A transactional producer that recovers from errors, used by both stages.

After any error the outcome of the transaction is unknown, because the commit may or may not have reached the
broker. The
stage creates a new producer with the same transactional.id. Its init_transactions() fences the old producer and
returns
once any open transaction has ended. Only then does the stage read the committed offsets. They were part of the
transaction, so they show whether it committed and where to resume.

kafka-python 3.0.12 drops a transactional request made while the broker is down, and the call then blocks forever.
Such
calls therefore have a deadline, after which the producer is replaced.
"""

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Mapping
from typing import TypeVar

from kafka import KafkaProducer, TopicPartition
from kafka.errors import KafkaError, KafkaTimeoutError
from kafka.structs import ConsumerGroupMetadata, OffsetAndMetadata

from examples.demo.plan import ABORT_EVERY, TRANSACTION_TIMEOUT_MS, Plan, Stage, client_settings

Result = TypeVar("Result")
CALL_DEADLINE_S = 5.0
BROKER_MISSING_S = 60.0


def within_deadline(call: Callable[[], None]) -> None:
    """Run a blocking call in a thread. After CALL_DEADLINE_S, abandon the thread and raise KafkaTimeoutError."""
    outcome: queue.SimpleQueue[BaseException | None] = queue.SimpleQueue()

    def run() -> None:
        try:
            call()
        except BaseException as error:  # noqa: BLE001 - raised again in the caller's thread
            outcome.put(error)
        else:
            outcome.put(None)

    threading.Thread(target=run, daemon=True).start()
    try:
        error = outcome.get(timeout=CALL_DEADLINE_S)
    except queue.Empty:
        raise KafkaTimeoutError(f"no answer within {CALL_DEADLINE_S} s") from None
    if error is not None:
        raise error


def with_retries(call: Callable[[], Result]) -> Result:
    """Retry an idempotent call on KafkaError, for up to BROKER_MISSING_S."""
    deadline = time.monotonic() + BROKER_MISSING_S
    while True:
        try:
            return call()
        except KafkaError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


class Transactions:
    """A transactional producer that numbers its transactions."""

    def __init__(self, plan: Plan, stage: Stage, worker: int) -> None:
        self._plan = plan
        self._transactional_id = plan.transactional_id(stage, worker)
        self._worker = worker
        self._count = 0
        self._producer = with_retries(self._open)

    def _open(self) -> KafkaProducer:
        """Create a producer with this worker's transactional id, which fences all earlier ones."""
        producer = KafkaProducer(
            **client_settings(self._plan),
            transactional_id=self._transactional_id,
            transaction_timeout_ms=TRANSACTION_TIMEOUT_MS,
            batch_size=256 * 1024,
            linger_ms=20,
        )
        try:
            within_deadline(producer.init_transactions)
        except KafkaError:
            self._discard(producer)
            raise
        return producer

    @staticmethod
    def _discard(producer: KafkaProducer) -> None:
        """Try to close the producer. Buffered records can block the close; fencing stops the producer regardless."""
        with contextlib.suppress(KafkaError):
            within_deadline(lambda: producer.close(timeout=0.1))

    def next_name(self) -> str:
        """Return a name for the next transaction, unique within the stage. Its records carry this name."""
        self._count += 1
        return f"{self._worker}:{self._count}"

    def is_to_abort(self) -> bool:
        """Return whether the current transaction is one of those that the demo aborts on purpose."""
        return self._count % ABORT_EVERY == ABORT_EVERY // 2

    def begin(self) -> None:
        self._producer.begin_transaction()

    def send(self, topic: str, key: bytes, value: bytes) -> None:
        self._producer.send(topic, value, key=key)

    def flush(self) -> None:
        self._producer.flush(timeout=CALL_DEADLINE_S)

    def send_offsets(
        self, offsets: Mapping[TopicPartition, int], group: ConsumerGroupMetadata, transaction: str
    ) -> None:
        """Add offsets to the transaction, with its name as metadata so that their writer can be identified later."""
        wanted = {
            partition: OffsetAndMetadata(offset, transaction, -1) for partition, offset in offsets.items()
        }
        within_deadline(lambda: self._producer.send_offsets_to_transaction(wanted, group))

    def commit(self) -> None:
        within_deadline(self._producer.commit_transaction)

    def abort(self) -> None:
        within_deadline(self._producer.abort_transaction)

    def replace_producer(self) -> None:
        """Replace the producer after an error. The new producer fences the old one."""
        self._discard(self._producer)
        self._producer = with_retries(self._open)

    def close(self) -> None:
        self._discard(self._producer)
