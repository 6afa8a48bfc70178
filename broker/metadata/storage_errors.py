"""The error that a client gets when a change to the metadata cannot be stored."""

from wire.errors import ErrorCode, KafkaError


def storage_error(what: str, error: Exception | None) -> KafkaError:
    """Return KAFKA_STORAGE_ERROR. `what` names the subject of the change, such as a topic."""
    return KafkaError(ErrorCode.kafka_storage_error, f"{what}: {error}")
