"""Which names a topic can have. The rules are those of Kafka's `Topic.validate`."""

from __future__ import annotations

import re
from typing import Final

from wire.errors import ErrorCode, KafkaError

SHARDS_TOPIC: Final = "__coordinator_shards"
"""The name under which operators see the ranges of the coordinator shards. For clients there is no such topic."""
RESERVED: Final = frozenset(
    {"__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata", SHARDS_TOPIC}
)
"""The internal topics of Kafka and sealog. Tools would misread an ordinary topic with such a name."""

_LEGAL: Final = re.compile(r"[a-zA-Z0-9._-]{1,249}")


def is_legal(name: str) -> bool:
    """Return whether Kafka allows this topic name."""
    return _LEGAL.fullmatch(name) is not None and name not in (".", "..")


def check_legal(name: str) -> None:
    """Check the syntax of a topic name.

    Raises:
        KafkaError: INVALID_TOPIC_EXCEPTION.
    """
    if not is_legal(name):
        raise KafkaError(
            ErrorCode.invalid_topic_exception,
            f"invalid topic name {name[:300]!r}: use 1 to 249 ASCII letters, digits, '.', '_' and '-', "
            "and neither '.' nor '..'",
        )


def check_creatable(name: str) -> None:
    """Check the name of a new topic.

    Raises:
        KafkaError: INVALID_TOPIC_EXCEPTION if the name is illegal or reserved.
    """
    check_legal(name)
    if name in RESERVED:
        user = "sealog" if name == SHARDS_TOPIC else "Apache Kafka"
        raise KafkaError(
            ErrorCode.invalid_topic_exception,
            f"the topic name {name!r} is reserved, because {user} uses it for an internal topic",
        )
