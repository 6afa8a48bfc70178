"""A replicated log as a process: `python -m tests.system.cluster.raft_service '{"node": 1, ...}'`.

A client sends JSON lines: {"op": "append", "group": g, "text": ...}, {"op": "read", "group": g} or {"op":
"status"}. Each
gets a one-line response, which for an append is sent once it commits. A `hasty` service is deliberately broken: it
responds without waiting for the commit.
"""

from __future__ import annotations

import asyncio
import json
import random
import secrets
import sys

from broker.app.event_loop import LoopScheduler
from raftish.core.config import Config
from raftish.core.entries import HardState
from raftish.core.membership import Membership
from raftish.core.raft import NotLeader, NotNow
from raftish.host.host import Host
from raftish.net.transport import Transport
from storage.io.real_disk import RealDisk
from tests.support.file_log import FileHardStates, FileLog, Texts

SECRET = b"the secret of a cluster in a test"
CONFIG = Config(election_timeout_ms=400, heartbeat_ms=60, retry_ms=200)


class Receiver:
    """Breaks the construction cycle between the host and its transport."""

    host: Host

    def received(self, number, message):
        self.host.received(number, message)

    def received_beats(self, peer, incarnation, beats):
        self.host.received_beats(peer, incarnation, beats)


class Service:
    def __init__(self, node, groups, peers, listen, folder, hasty=False):
        self.peers = {int(peer): tuple(address) for peer, address in peers.items()}
        self.node = node
        self.hasty = hasty
        self.listen = listen
        loop = asyncio.get_running_loop()
        scheduler = LoopScheduler(loop)
        disk = RealDisk(folder, loop.call_soon_threadsafe)
        receiver = Receiver()
        self.transport = Transport(node, SECRET, receiver, secrets.token_bytes, random.random)
        hard_states = FileHardStates(disk, scheduler, "hard-states")
        receiver.host = self.host = Host(
            node, CONFIG, scheduler, hard_states, self.transport, random.random, tick_ms=20
        )
        first = Membership(frozenset(self.peers))
        self.machines = {}
        for number in range(groups):
            log = FileLog(disk, scheduler, f"log-{number}")
            machine = self.machines[number] = Texts(log)
            hard_state = hard_states.found.get(number, HardState(0, None))
            self.host.add(number, log, hard_state, log.known_members(first), machine)

    async def run(self):
        await self.transport.start(self.peers[self.node], self.peers)
        server = await asyncio.start_server(self._serve, *self.listen)
        await server.serve_forever()

    async def _serve(self, reader, writer):
        while line := await reader.readline():
            writer.write(json.dumps(await self._answer(json.loads(line))).encode() + b"\n")

    async def _answer(self, request):
        done = asyncio.get_running_loop().create_future()

        def settle(error):
            if not done.done():
                done.set_result(error)

        if request["op"] == "status":
            return {
                "leaders": [group.leader for group in self.host.groups.values()],
                "commits": [group.raft.commit for group in self.host.groups.values()],
            }
        group = self.host.groups[request["group"]]
        try:
            if request["op"] == "append":
                self.machines[group.number].propose(group, request["text"].encode(), settle)
                if self.hasty:
                    settle(None)
            else:
                group.barrier(settle, group.raft.term)
            error = await done
        except (NotLeader, NotNow) as refusal:
            error = refusal
        if error is not None:
            return {"error": type(error).__name__, "leader": group.leader}
        if request["op"] == "append":
            return {"error": None}
        return {"error": None, "texts": [text.decode() for text in self.machines[group.number].texts]}


async def main():
    await Service(**json.loads(sys.argv[1])).run()


if __name__ == "__main__":
    asyncio.run(main())
