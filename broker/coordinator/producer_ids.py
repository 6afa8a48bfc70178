"""A node's supply of new producer ids, which it gets from the controller in blocks, as in Kafka (KIP-730).

The first block is requested for the first producer, and the next one when half of a block is used. Ids that a
stopped node has not used are skipped.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from broker.peers.shards import ProducerIdBlock, ProducerIdsRequest
from raftish.net.rpc import Retry, RpcEndpoint
from storage.io.clock import Scheduler
from txn.core.id_blocks import BLOCK_SIZE
from wire.errors import ErrorCode, KafkaError

WINDOW_MS: Final = 3_600_000
_RETRY: Final = Retry(first_ms=50, max_ms=400, max_attempts=12)


class ProducerIds:
    """Implements `txn.core.node.ProducerIdSource`.

    Args:
        controller: Returns the controller's node id, or None if it is unknown.
        max_per_owner: How many ids one authenticated principal may get from this node in an hour.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        rpc: RpcEndpoint,
        controller: Callable[[], int | None],
        *,
        max_per_owner: int,
    ) -> None:
        self._scheduler = scheduler
        self._rpc = rpc
        self._controller = controller
        self._max_per_owner = max_per_owner
        self._blocks: deque[range] = deque()
        self._is_requesting = False
        self._waiting: list[Callable[[KafkaError | None], None]] = []
        self._taken: Counter[str] = Counter()
        self._window_ends_ms = 0

    @property
    def is_available(self) -> bool:
        return bool(self._blocks)

    def when_available(self, done: Callable[[KafkaError | None], None]) -> None:
        self._waiting.append(done)
        self._request()

    def take(self, owner: str) -> int:
        if owner:  # clients that did not authenticate cannot be told apart
            self._charge(owner)
        block = self._blocks.popleft()
        if len(block) > 1:
            self._blocks.appendleft(block[1:])
        if sum(map(len, self._blocks)) < BLOCK_SIZE // 2:
            self._request()
        return block[0]

    def _charge(self, owner: str) -> None:
        now_ms = self._scheduler.monotonic_ms()
        if now_ms >= self._window_ends_ms:
            self._taken.clear()
            self._window_ends_ms = now_ms + WINDOW_MS
        if self._taken[owner] >= self._max_per_owner:
            raise KafkaError(
                ErrorCode.policy_violation,
                f"{owner} has had its limit of {self._max_per_owner} new producer ids this hour; reuse producers",
            )
        self._taken[owner] += 1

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
