"""A broker process that tests can start, kill, stop and restart with the same port and data directory.

    with BrokerProcess(tmp_path / "data") as broker:
        client(broker.address)
        broker.sigkill()
        broker.start()

Leaving the `with` block always ends the process.
"""

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from bench.systems.server_process import (
    CHECKOUT,
    BrokerDied,
    ServerProcess,
    answers_api_versions,
    free_port,
)
from broker.cli.offline.stopped_node import Metadata
from broker.metadata.records import directory
from storage.io.real_disk import RealDisk

__all__ = ("CHECKOUT", "BrokerDied", "BrokerProcess", "ServerProcess", "answers_api_versions", "free_port")


class BrokerProcess(ServerProcess):
    """Runs `sealog serve` from this checkout.

    Args:
        preload: LD_PRELOAD shims, outermost first. Pass their environment variables in `env`.
        args: Extra arguments for `serve`.
        module: The module to run. Tests with planted faults replace it.
        module_args: Arguments that go before `serve`.
    """

    def __init__(
        self,
        data: Path,
        *,
        port: int | None = None,
        env: Mapping[str, str] | None = None,
        log: Path | None = None,
        preload: Sequence[Path] = (),
        args: Sequence[str] = (),
        module: str = "broker",
        module_args: Sequence[str] = (),
    ) -> None:
        super().__init__(data, port=port, env=env, log=log)
        self.args = list(args)
        self.module = module
        self.module_args = list(module_args)
        if preload:
            self.env["LD_PRELOAD"] = ":".join(str(library) for library in preload)

    def range_directories(self, topic: str) -> list[Path]:
        """Return the directories of the topic's current ranges, in partition order."""
        ranges = Metadata(
            RealDisk(str(self.data), lambda callback, *args: callback(*args), make=False)
        ).ranges
        found = {one.first: group for group, one in ranges.items() if one.topic == topic and not one.retired}
        return [self.data / directory(found[first]) for first in sorted(found)]

    def command(self) -> Sequence[str]:
        serve = [
            "serve",
            "--data",
            str(self.data),
            "--listen",
            self.address,
            "--admin-listen",
            "off",
            *self.args,
        ]
        return [sys.executable, "-m", self.module, *self.module_args, *serve]
