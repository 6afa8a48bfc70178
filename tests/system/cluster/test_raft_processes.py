"""Three real Raft processes lose no acknowledged entry when they are killed, stopped and restarted."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import signal
import sys

import pytest

from tests.support.broker_process import CHECKOUT, free_port

NODES = (1, 2, 3)
GROUPS = 3
FAULTS = 9


class Cluster:
    def __init__(self, folder):
        self.folder = folder
        self.peers = {node: ("127.0.0.1", free_port()) for node in NODES}
        self.listens = {node: ("127.0.0.1", free_port()) for node in NODES}
        self.processes = {}

    async def start(self, node):
        settings = {
            "node": node,
            "groups": GROUPS,
            "peers": self.peers,
            "listen": self.listens[node],
            "folder": str(self.folder / str(node)),
        }
        log = (self.folder / f"{node}.log").open("ab")
        self.processes[node] = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "tests.system.cluster.raft_service",
            json.dumps(settings),
            cwd=CHECKOUT,
            stderr=log,
        )
        log.close()

    async def kill(self, node):
        process = self.processes[node]
        if process.returncode is None:
            process.kill()
            await process.wait()

    async def ask(self, node, timeout_s=5, **request):
        """Send a request and return the response, or None if there was none."""
        with contextlib.suppress(OSError, TimeoutError, ValueError):
            async with asyncio.timeout(timeout_s):
                reader, writer = await asyncio.open_connection(*self.listens[node])
                try:
                    writer.write(json.dumps(request).encode() + b"\n")
                    return json.loads(await reader.readline())
                finally:
                    writer.close()
        return None

    async def when(self, condition, what, timeout_s=60):
        async with asyncio.timeout(timeout_s):
            while not (found := await condition()):
                await asyncio.sleep(0.05)
        assert found, what
        return found

    async def leader(self, group):
        for node in NODES:
            status = await self.ask(node, timeout_s=1, op="status")
            if status and status["leaders"][group] == node:
                return node
        return None


async def write(cluster, group, name, acknowledged, stop):
    """Append until `stop` is set. An unacknowledged string is never resent."""
    node = random.choice(NODES)
    for number in range(1_000_000):
        if stop.is_set():
            return
        text = f"{name}-{number}"
        answer = await cluster.ask(node, timeout_s=2, op="append", group=group, text=text)
        if answer is not None and answer["error"] is None:
            acknowledged[group].append(text)
            continue
        node = (answer or {}).get("leader") or random.choice(NODES)
        await asyncio.sleep(0.02)


async def shake(cluster, acknowledged, rng):
    for fault in range(FAULTS):
        before = sum(map(len, acknowledged))
        node = (await cluster.leader(rng.randrange(GROUPS)) if fault % 3 else None) or rng.choice(NODES)
        if fault % 3 == 2:
            cluster.processes[node].send_signal(signal.SIGSTOP)
            await cluster.when(moved(acknowledged, before), "work goes on beside a stopped node")
            cluster.processes[node].send_signal(signal.SIGCONT)
        else:
            await cluster.kill(node)
            if fault % 2:
                await cluster.when(moved(acknowledged, before), "work goes on beside a killed node")
            await cluster.start(node)
        await cluster.when(moved(acknowledged, before + 30), "work goes on after the fault")


def moved(acknowledged, before):
    async def has_moved():
        return sum(map(len, acknowledged)) > before

    return has_moved


async def run(folder):
    rng = random.Random(9)
    cluster = Cluster(folder)
    acknowledged = [[] for _ in range(GROUPS)]
    stop = asyncio.Event()
    try:
        for node in NODES:
            await cluster.start(node)
        for group in range(GROUPS):
            await cluster.when(lambda group=group: cluster.leader(group), "a first leader")
        writers = [
            asyncio.create_task(write(cluster, group, f"w{writer}", acknowledged, stop))
            for group in range(GROUPS)
            for writer in range(2)
        ]
        await shake(cluster, acknowledged, rng)
        stop.set()
        await asyncio.gather(*writers)
        return [await read_all(cluster, group) for group in range(GROUPS)], acknowledged
    finally:
        for node in cluster.processes:
            await cluster.kill(node)


async def read_all(cluster, group):
    async def read():
        for node in NODES:
            answer = await cluster.ask(node, op="read", group=group)
            if answer and answer["error"] is None:
                return answer["texts"]
        return None

    return await cluster.when(read, "a read")


@pytest.mark.soak  # By default, test_cluster_faults.py covers these faults.
def test_nothing_acknowledged_is_lost_when_processes_are_killed_and_stopped(tmp_path):
    logs, acknowledged = asyncio.run(run(tmp_path))
    for texts, told in zip(logs, acknowledged, strict=True):
        assert len(texts) == len(set(texts))
        assert len(told) > 5  # of about 150 in total; the groups may share a loaded machine unevenly
        assert set(told) <= set(texts), sorted(set(told) - set(texts))[:5]
        for writer in ("w0-", "w1-"):
            # Each writer's acknowledged entries appear in the order in which it wrote them.
            numbers = [int(text[3:]) for text in texts if text.startswith(writer)]
            assert numbers == sorted(numbers)
    stderr = [path.read_text() for path in tmp_path.glob("*.log")]
    assert not any("Traceback" in text for text in stderr), stderr
