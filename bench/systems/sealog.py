"""Runs `sealog serve` from this checkout as a subprocess."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from bench.systems.server_process import ServerProcess


class SealogProcess(ServerProcess):
    """A sealog broker. `settings` go into its configuration file; `program` is a command prefix, such as a
    profiler. `checkout` names another version of sealog, whose dependencies must be installed here.
    """

    start_timeout_s = 120.0
    stop_timeout_s = 120.0

    def __init__(
        self,
        data: Path,
        *,
        port: int | None = None,
        env: Mapping[str, str] | None = None,
        settings: Mapping[str, object] | None = None,
        program: Sequence[str] = (),
        checkout: Path | None = None,
    ) -> None:
        super().__init__(data, port=port, env=env)
        self.settings = dict(settings or {})
        self.program = list(program)
        if checkout is not None:
            # `python -m broker` looks in the working directory first.
            self.program = ["sh", "-c", 'cd "$0" && exec "$@"', str(checkout), *program]

    def command(self) -> Sequence[str]:
        args = ["serve", "--data", str(self.data), "--listen", self.address, "--admin-listen", "off"]
        if self.settings:
            file = self.data.with_name(f"{self.data.name}.toml")
            file.parent.mkdir(parents=True, exist_ok=True)
            lines = [f"{name} = {_toml(value)}\n" for name, value in self.settings.items()]
            file.write_text("".join(lines), encoding="utf-8")
            args += ["--config", str(file)]
        return [*self.program, sys.executable, "-m", "broker", *args]


def _toml(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return f'"{value}"' if isinstance(value, str) else str(value)
