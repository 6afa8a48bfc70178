"""Metadata writes on behalf of a client, and the errors that the client gets."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from broker.replicas.topics import ReplicatedTopic
from txn import keys
from txn.store import MetaStore, MetaStoreError, Op, Record
from wire.errors import ErrorCode, KafkaError

Done = Callable[[KafkaError | None], None]


def commit(store: MetaStore, what: str, ops: Callable[[], Sequence[Op]], done: Done) -> None:
    """Apply the batch that `ops` returns, and call `done` when it is committed. `ops` may refuse with a KafkaError."""
    try:
        lsn = store.apply(ops()).lsn
    except KafkaError as refused:
        done(refused)
    except MetaStoreError as failure:
        done(storage_error(what, failure))
    else:
        store.when_durable(lsn, lambda error: done(storage_error(what, error) if error else None))


def storage_error(what: str, error: Exception) -> KafkaError:
    """Return KAFKA_STORAGE_ERROR. `what` names the subject of the change, such as a topic."""
    return KafkaError(ErrorCode.kafka_storage_error, f"{what}: {error}")


def stored_topic(store: MetaStore, topic: ReplicatedTopic) -> Record:
    """Return the topic's latest record. Raises KafkaError if it was deleted, even if another one has its name now."""
    record = store.get(keys.topic(topic.name))
    if record is None or record.value["id"] != topic.id.bytes:
        raise KafkaError(ErrorCode.unknown_topic_or_partition, f"topic {topic.name!r} was deleted")
    return record
