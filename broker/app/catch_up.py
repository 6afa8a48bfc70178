"""The catch-up barrier: a starting node waits until it has applied all metadata that was committed before its start.

The node cannot tell this from its own log, and a Raft heartbeat carries the commit index only as far as the
follower has acknowledged. Until the barrier is passed, the node forwards requests, because a topic that it does not
know may exist.
"""

from __future__ import annotations

from typing import Final

from broker.peers.membership import CommitIndexRequest, CommitIndexResponse
from broker.replicas.raft.metadata_group import MetadataGroup, Role
from raftish.net.rpc import Respond, Retry, RpcEndpoint
from raftish.tasks import sleep
from storage.io.clock import Scheduler

POLL_MS: Final = 50
SOLE_MEMBER_POLL_MS: Final = 1
_RETRY: Final = Retry(first_ms=POLL_MS, max_ms=POLL_MS)


def serve_commit_index(rpc: RpcEndpoint, metadata: MetadataGroup) -> None:
    """Answer `CommitIndexRequest` whenever this node can confirm that it leads the metadata group."""

    def handle(peer: int, request: CommitIndexRequest, respond: Respond[CommitIndexResponse]) -> None:
        def confirmed(error: Exception | None) -> None:
            respond(CommitIndexResponse(metadata.group.raft.commit) if error is None else None)

        metadata.confirm(confirmed)

    rpc.serve(CommitIndexRequest, handle)


async def catch_up(scheduler: Scheduler, rpc: RpcEndpoint, metadata: MetadataGroup) -> None:
    """Return once this node has applied the metadata up to a commit index that the leader has confirmed."""
    # The membership can change meanwhile: a node that is being rebuilt replays the time before its cluster grew.
    while set(metadata.group.raft.membership) == {rpc.node_id}:
        if metadata.role is Role.LEADING:
            return  # The only member has every entry, and has applied them all when it begins to lead.
        await sleep(scheduler, SOLE_MEMBER_POLL_MS)
    await sleep(scheduler, POLL_MS)  # no leader is known right after the start
    committed = await rpc.call(lambda: metadata.group.leader, CommitIndexRequest(), _RETRY)
    while metadata.replicated.applied_lsn < committed.index:
        await sleep(scheduler, POLL_MS)
