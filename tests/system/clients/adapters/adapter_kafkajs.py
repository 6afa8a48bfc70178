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
        "transactions v2 (KIP-890)": "it knows the first protocol alone",
        "groups of KIP-848": "it knows the classic protocol alone",
        "compression=lz4": "it has no codec for it, and the package that does is native code of old",
        "compression=zstd": "it has no codec for it, and the package that does is native code of old",
        "instance_id": "it knows no static members",
    }

    @classmethod
    def command(cls) -> Sequence[str]:
        return ["node", str(node_package(PACKAGE) / "driver.js")]
