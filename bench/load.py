"""Drives the Java client in bench/java. One JVM serves a whole workload, so all systems get the same warmed-up
client.
"""

from __future__ import annotations

import json
import select
import subprocess
import tempfile
from types import TracebackType
from typing import Any, Self

from bench.systems.cluster import Cluster
from bench.systems.java import class_path
from bench.systems.kafka import kafka_jars, streams_jars
from bench.systems.server_process import CHECKOUT, ServerProcess

SOURCES = CHECKOUT / "bench" / "java"
RESPONSE_TIMEOUT_S = 1800.0


class LoadFailed(RuntimeError):
    """A request to the Java client failed. The message includes the tail of its stderr."""


class JavaLoad:
    """A JVM that runs bench/java/Load.java and handles one request at a time."""

    def __init__(self, heap: str = "1g") -> None:
        self._asked = ""
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as the process
        self._process = subprocess.Popen(
            [
                "java",
                f"-Xmx{heap}",
                "-XX:+UseSerialGC",
                "-XX:+DisplayVMOutputToStderr",
                "-cp",
                class_path(SOURCES, kafka_jars(), streams_jars()),
                "Load",
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            text=True,
        )

    @property
    def pid(self) -> int:
        return self._process.pid

    def ask(self, op: str, system: ServerProcess | Cluster | str, **values: Any) -> dict[str, Any]:
        """Send a request to the JVM and return its response. See bench/java/Load.java for the operations."""
        self.send(op, system, **values)
        return self.receive()

    def send(self, op: str, system: ServerProcess | Cluster | str, **values: Any) -> None:
        """Send a request without waiting. Call `receive` before sending the next one."""
        address = system if isinstance(system, str) else system.address
        self._asked = f"{op} on {address if isinstance(system, Cluster) else system}"
        if isinstance(system, ServerProcess):
            system.select()
        if not isinstance(system, str):
            nodes = system.nodes.values() if isinstance(system, Cluster) else [system]
            values["pids"] = [node.process.pid for node in nodes if node.process is not None]
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps({"op": op, "bootstrap": address, **values}) + "\n")
        self._process.stdin.flush()

    def receive(self) -> dict[str, Any]:
        """Return the next response. Raises LoadFailed on an error, or on a timeout, which also kills the JVM."""
        assert self._process.stdout is not None
        answer: dict[str, Any]
        if select.select([self._process.stdout], [], [], RESPONSE_TIMEOUT_S)[0]:
            line = self._process.stdout.readline()
            answer = json.loads(line) if line else {"error": "the JVM exited"}
        else:
            self._process.kill()
            answer = {"error": f"no response within {RESPONSE_TIMEOUT_S:g} s"}
        if "error" in answer:
            self._errors.seek(0)
            tail = self._errors.read()[-3000:].decode(errors="replace")
            raise LoadFailed(f"{self._asked}: {answer['error']}\n{tail}")
        return answer

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._errors.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
