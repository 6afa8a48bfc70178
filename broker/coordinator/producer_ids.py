"""A node's supply of new producer ids, which it gets from the controller in blocks, as in Kafka (KIP-730).

The first block is requested for the first producer, and the next one when half of a block is used. Ids that a
stopped node has not used are skipped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from broker.peers.shards import ProducerIdBlock, ProducerIdsRequest
from raftish.net.rpc import Retry, RpcEndpoint
from txn.core.id_blocks import BLOCK_SIZE
from txn.ledger import Ledger, Resource
from wire.errors import ErrorCode, KafkaError

_RETRY: Final = Retry(first_ms=50, max_ms=400, max_attempts=12)


class ProducerIds:
    """Implements `txn.core.node.ProducerIdSource`.

    Args:
        controller: Returns the controller's node id, or None if it is unknown.
    """

    def __init__(
        self,
        rpc: RpcEndpoint,
        controller: Callable[[], int | None],
        ledger: Ledger,
    ) -> None:
        self._rpc = rpc
        self._controller = controller
        self._ledger = ledger
        self._blocks: deque[range] = deque()
        self._is_requesting = False
        self._waiting: list[Callable[[KafkaError | None], None]] = []

    @property
    def is_available(self) -> bool:
        return bool(self._blocks)

    def when_available(self, done: Callable[[KafkaError | None], None]) -> None:
        self._waiting.append(done)
        self._request()

    def take(self, owner: str) -> int:
        if self._ledger.is_tenant(owner):
            if reason := self._ledger.spending_refusal(Resource.PRODUCER_IDS, owner):
                raise KafkaError(ErrorCode.policy_violation, f"{reason} per hour; reuse producers")
            self._ledger.spend(Resource.PRODUCER_IDS, owner, 1)
        block = self._blocks.popleft()
        if len(block) > 1:
            self._blocks.appendleft(block[1:])
        if sum(map(len, self._blocks)) < BLOCK_SIZE // 2:
            self._request()
        return block[0]

    def _request(self) -> None:
        if not self._is_requesting:
            self._is_requesting = True
            self._rpc.start_call(self._controller, ProducerIdsRequest(), self._on_block, _RETRY)

    def _on_block(self, block: ProducerIdBlock | None) -> None:
        self._is_requesting = False
        error = None
        if block is None:
            error = KafkaError(
                ErrorCode.coordinator_load_in_progress, "the controller has sent no producer ids"
            )
        else:
            self._blocks.append(range(block.first, block.end))
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(error)
