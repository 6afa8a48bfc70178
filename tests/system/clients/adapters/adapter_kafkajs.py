"""Adapter for kafkajs, a pure JavaScript client.

kafkajs can only consume as a group member, so assign() creates a one-member group, with a generated name if none is
given.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar

from tests.support.drivers import node_package
from tests.system.clients.adapters.remote import RemoteClient

PACKAGE = Path(__file__).parents[1] / "drivers" / "node"


class KafkaJs(RemoteClient):
    name = "kafkajs"
    lacks: ClassVar[Mapping[str, str]] = {
        "transactions v2 (KIP-890)": "it supports only transactions v1",
        "groups of KIP-848": "it supports only the classic group protocol",
        "compression=lz4": "the codec needs an outdated native package",
        "compression=zstd": "the codec needs an outdated native package",
        "instance_id": "it does not support static membership",
    }

    @classmethod
    def command(cls) -> Sequence[str]:
        return ["node", str(node_package(PACKAGE) / "driver.js")]
