"""A server subprocess that can be stopped, killed and restarted on the same port and data directory.

Leaving its `with` block always kills the process.
"""

import contextlib
import os
import signal
import socket
import struct
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

from broker.testing.ports import free_port

CHECKOUT = Path(__file__).resolve().parents[2]
API_VERSIONS = 18


class BrokerDied(AssertionError):
    """The process exited or hung unexpectedly. The message includes the tail of its log."""


def answers_api_versions(port: int, timeout_s: float = 1.0) -> bool:
    """Return whether a server on `port` responds to ApiVersions v0 without an error."""
    body = struct.pack(">hhih", API_VERSIONS, 0, 7, -1)
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout_s) as connection:
        connection.sendall(struct.pack(">i", len(body)) + body)
        head = b""
        while len(head) < 10:
            more = connection.recv(10 - len(head))
            if not more:
                return False
            head += more
        _, correlation_id, error = struct.unpack(">iih", head)
        return (correlation_id, error) == (7, 0)
    return False


class ServerProcess(ABC):
    """Base class for sealog, Apache Kafka and MinIO processes. Subclasses implement `command`."""

    start_timeout_s = 20.0
    stop_timeout_s = 20.0
    clean_exit_codes: tuple[int, ...] = (0,)

    def __init__(
        self,
        data: Path,
        *,
        port: int | None = None,
        env: Mapping[str, str] | None = None,
        log: Path | None = None,
    ) -> None:
        self.data = data
        self.port = port or free_port()
        self.env = dict(env or {})
        self.log = log or data.with_name(f"{data.name}.log")
        self.process: subprocess.Popen[bytes] | None = None

    def __str__(self) -> str:
        return f"{self.data.name} at {self.address}"

    @property
    def address(self) -> str:
        """The bootstrap address for clients."""
        return f"127.0.0.1:{self.port}"

    @abstractmethod
    def command(self) -> Sequence[str]: ...

    def select(self) -> None:  # noqa: B027 - most systems have their process to themselves
        """Prepare for a measurement. A system that shares its process with another one applies its settings."""

    def launch(self) -> None:
        """Start the process without waiting for it to become ready."""
        assert self.process is None, "the process is running"
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                self.command(),
                cwd=CHECKOUT,
                env=os.environ | self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def start(self) -> Self:
        """Start the process and wait until it is ready."""
        self.launch()
        try:
            self.wait_until_ready()
        except BaseException:
            self.end()
            raise
        return self

    def is_ready(self) -> bool:
        """Return whether the server accepts requests."""
        return answers_api_versions(self.port)

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + self.start_timeout_s
        while not self.is_ready():
            self.check_alive()
            if time.monotonic() > deadline:
                raise BrokerDied(f"not ready after {self.start_timeout_s} s; its log:\n{self.log_tail()}")
            time.sleep(0.01)

    def cpu_s(self) -> float:
        """Return the CPU time that the process has used so far, over all threads."""
        assert self.process is not None, "the process was not started"
        stat = Path(f"/proc/{self.process.pid}/stat").read_text()
        user, system = stat.rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def check_alive(self) -> None:
        """Raise BrokerDied if the process has exited."""
        assert self.process is not None, "the process was not started"
        code = self.process.poll()
        if code is not None:
            self.process = None
            raise BrokerDied(f"ended with exit code {code}; its log:\n{self.log_tail()}")

    def sigkill(self) -> None:
        """Kill the process with SIGKILL. Its unflushed writes survive in the page cache."""
        self.check_alive()
        self.end()

    def sigterm(self) -> None:
        """Stop the process with SIGTERM and assert that it exits cleanly."""
        self.check_alive()
        process = self.process
        assert process is not None
        process.send_signal(signal.SIGTERM)
        try:
            code = process.wait(self.stop_timeout_s)
        except subprocess.TimeoutExpired:
            self.end()
            raise BrokerDied(
                f"still running {self.stop_timeout_s} s after SIGTERM; its log:\n{self.log_tail()}"
            ) from None
        self.process = None
        assert code in self.clean_exit_codes, f"exit code {code} after SIGTERM; its log:\n{self.log_tail()}"

    def restart(self) -> None:
        """Stop the process cleanly and start it again."""
        self.sigterm()
        self.start()

    def end(self) -> None:
        """Kill the process if it is running."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def log_tail(self, size_bytes: int = 6000) -> str:
        """Return the last `size_bytes` of the process's output."""
        text = self.log.read_bytes()[-size_bytes:] if self.log.exists() else b""
        return text.decode(errors="replace")

    def __enter__(self) -> Self:
        return self.start() if self.process is None else self

    def __exit__(self, *_: object) -> None:
        self.end()
