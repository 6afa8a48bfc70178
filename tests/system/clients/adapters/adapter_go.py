"""Adapters for the Go clients franz-go, sarama and kafka-go. Each has a driver program in one Go module."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar

from tests.support.drivers import go_programs
from tests.system.clients.adapters.remote import RemoteClient

MODULE = Path(__file__).parents[1] / "drivers" / "go"


class GoClient(RemoteClient):
    program: ClassVar[str]

    @classmethod
    def command(cls) -> Sequence[str]:
        return [str(go_programs(MODULE) / cls.program)]


class FranzGo(GoClient):
    """franz-go. Its position() is derived from control records, which it delivers only on request."""

    name = "franz-go"
    program = "franz"
    lacks: ClassVar[Mapping[str, str]] = {
        "send_offsets": "one client both consumes and produces; test_franz_go covers it",
    }
    elsewhere = frozenset(
        (feature, "send_offsets")
        for feature in ("offsets in transactions", "exactly-once loop", "survives a broker kill")
    )


class Sarama(GoClient):
    """sarama, with the newest protocol version that it supports. It uses transactions v1."""

    name = "sarama"
    program = "sarama"
    lacks: ClassVar[Mapping[str, str]] = {
        "transactions v2 (KIP-890)": "it supports only transactions v1",
        "groups of KIP-848": "it supports only the classic group protocol",
        "position": "it reports only delivered offsets and the high watermark",
        "seek_in_group": "a member begins where its group left off",
    }


class KafkaGo(GoClient):
    """kafka-go. Groups use its ConsumerGroup API, because a group Reader neither reports its assignment nor seeks."""

    name = "kafka-go"
    program = "kafkago"
    lacks: ClassVar[Mapping[str, str]] = {
        "transactions v2 (KIP-890)": "its Writer does not support transactions",
        "groups of KIP-848": "it supports only the classic group protocol",
        "transactional_id": "its Writer does not support transactions",
        "idempotent": "its Writer has no producer id",
        "empty_value": "its Reader returns an empty value as null",
        "instance_id": "it does not support static membership",
    }
    elsewhere = frozenset({("read_committed", "transactional_id"), ("compression", "transactional_id")})
