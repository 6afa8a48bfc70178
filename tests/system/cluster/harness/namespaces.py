"""Brokers that each have a network namespace and an ext4 file system on a loop device. Needs root.

The kernel drops the packets and loses the pages, so nothing is emulated. The calling process moves into new network and
mount namespaces first. The machine's own network and mounts are never changed, and everything ends with the processes.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import socket
import struct
import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.support.left_out import leave_out
from tests.support.toolchains import require_program
from tests.system.cluster.harness.faults import Fault, Trouble
from tests.system.cluster.harness.links import Address
from tests.system.cluster.harness.machines import BrokerCluster

CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
IMAGE_BYTES = 2 << 30
SUBNET = "192.0.2"
"""Reserved for documentation (RFC 5737)."""


def require_namespaces() -> None:
    """Skip the current test unless this process may create namespaces and loop devices."""
    probe = (
        "ip link add name a0 type bridge && ip link add name a1 type veth && nft add table ip t && losetup -f"
    )
    if os.geteuid() == 0:
        for program in ("unshare", "nsenter", "losetup", "ip", "nft", "mkfs.ext4"):
            require_program(program, "install util-linux, iproute2, nftables and e2fsprogs")
        tried = subprocess.run(
            ["unshare", "--net", "--mount", "sh", "-c", probe], capture_output=True, check=False
        )
        if tried.returncode == 0:
            return
    leave_out("left out: needs root", "network namespaces, nftables and loop devices are not available")


def _run(*command: object, script: str | None = None) -> None:
    subprocess.run(list(map(str, command)), input=script, text=True, check=True)


class NamespaceCluster(BrokerCluster):
    """Create it in a process of its own, before that has any client. `settings` is TOML for all nodes."""

    fault_kinds = (
        *("remount", "remount all", "no tcp", "no udp"),
        *("part", "one way", "isolate", "deaf", "mute", "kill", "pause"),
    )

    def __init__(self, folder: Path, size: int = 3, settings: str = "") -> None:
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS | CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "unshare")
        _run("mount", "--make-rprivate", "/")
        _run("ip", "link", "set", "lo", "up")
        _run("ip", "link", "add", "name", "switch", "up", "type", "bridge")
        _run("ip", "address", "add", f"{SUBNET}.254/24", "dev", "switch")
        super().__init__(folder, size)
        (folder / "settings.toml").write_text(settings)
        for node in self.nodes:
            self.clients[node], self.peers[node] = (f"{SUBNET}.{node}", 9092), (f"{SUBNET}.{node}", 9192)
            self._create_network(node)
            self._create_disk(node)

    def _inside(self, node: int) -> list[str]:
        return ["nsenter", f"--net={self.folder}/{node}.net"]

    def _create_network(self, node: int) -> None:
        namespace = self.folder / f"{node}.net"
        namespace.touch()
        _run("unshare", f"--net={namespace}", "true")
        port = f"link add name port{node} up master switch type veth peer name eth0 netns"
        _run("ip", *port.split(), namespace)
        script = f"link set lo up\nlink set eth0 up\naddress add {SUBNET}.{node}/24 dev eth0\n"
        _run(*self._inside(node), "ip", "-batch", "-", script=script)

    def _create_disk(self, node: int) -> None:
        with (self.folder / f"{node}.img").open("wb") as image:
            image.truncate(IMAGE_BYTES)
        _run("mkfs.ext4", "-q", image.name)
        (self.folder / str(node)).mkdir()
        self._mount(node)

    def _mount(self, node: int) -> None:
        _run("mount", "-o", "loop,noinit_itable", self.folder / f"{node}.img", self.folder / str(node))

    def peers_of(self, node: int) -> dict[int, Address]:
        return self.peers if len(self.nodes) > 1 else {}

    def command(self, node: int) -> list[str]:
        return [*self._inside(node), *super().command(node), "--config", str(self.folder / "settings.toml")]

    def _environment(self, node: int) -> dict[str, str]:
        return {}

    def answers(self, node: int) -> bool:
        with socket.socket() as connection:
            return connection.connect_ex(self.clients[node]) == 0

    def _begin(self, fault: Fault) -> None:
        if fault.kind in ("remount", "remount all"):
            self._remount(self.nodes if fault.kind == "remount all" else (fault.node,))
        elif ways := fault.ways(self.nodes):
            protocols = {"no tcp": "tcp", "no udp": "udp"}.get(fault.kind, "tcp, udp")
            for sender, receiver in ways:
                # At the receiver, so that the sender gets no error.
                rule = f"ip saddr {SUBNET}.{sender} ip protocol {{ {protocols} }} drop"
                script = (
                    f"table ip faults {{\nchain input {{\ntype filter hook input priority 0;\n{rule}\n}}\n}}"
                )
                _run(*self._inside(receiver), "nft", "-f", "-", script=script)
        else:
            super()._begin(fault)

    def _remount(self, nodes: Iterable[int]) -> None:
        """Shut the file systems down under the running brokers, as an I/O error would, and mount them again."""
        directories = {node: os.open(self.folder / str(node), os.O_RDONLY) for node in nodes}
        for directory in directories.values():
            fcntl.ioctl(directory, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
            os.close(directory)
        for node in directories:
            if node in self.processes:
                self._kill(node)
            _run("umount", self.folder / str(node))
            self._mount(node)

    def end(self, trouble: Trouble) -> None:
        for node in self.nodes:
            _run(*self._inside(node), "nft", "flush", "ruleset")
        super().end(trouble)
