"""One running Kafka broker as two systems, with and without flushes, so that both have the same compiled code."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing

from bench.raw import RawConnection
from bench.systems.kafka import FLUSH_INTERVAL
from bench.systems.server_process import ServerProcess
from wire.apis import ApiKey

TIMEOUT_S = 30.0
_BROKER = {"resource_type": 4, "resource_name": "1"}
_SET = 0
_NEVER = str((1 << 63) - 1)
"""Kafka's default."""


class KafkaMode(ServerProcess):
    """A view of the running `kafka`, which `select` reconfigures. Both views have the same topics."""

    def __init__(self, kafka: ServerProcess, *, flushes: bool) -> None:
        super().__init__(kafka.data, port=kafka.port, log=kafka.log)
        self.process = kafka.process
        self._interval = "1" if flushes else _NEVER

    def command(self) -> Sequence[str]:
        raise RuntimeError("a view of a broker cannot be started")

    def select(self) -> None:
        """Set the flush interval, and wait until the broker uses it. Raises RuntimeError."""
        with closing(RawConnection(self.address)) as connection:
            if _interval(connection) == self._interval:
                return
            change = {"name": FLUSH_INTERVAL, "config_operation": _SET, "value": self._interval}
            (result,) = connection.call(
                ApiKey.INCREMENTAL_ALTER_CONFIGS,
                "incremental_alter_configs",
                1,
                resources=[_BROKER | {"configs": [change]}],
                validate_only=False,
            ).responses
            deadline = time.monotonic() + TIMEOUT_S
            while _interval(connection) != self._interval:
                if result.error_code or time.monotonic() > deadline:
                    raise RuntimeError(f"Kafka did not change {FLUSH_INTERVAL}: {result}")
                time.sleep(0.01)


def _interval(connection: RawConnection) -> str:
    wanted = [_BROKER | {"configuration_keys": [FLUSH_INTERVAL]}]
    response = connection.call(ApiKey.DESCRIBE_CONFIGS, "describe_configs", 4, resources=wanted)
    return str(response.results[0].configs[0].value)
