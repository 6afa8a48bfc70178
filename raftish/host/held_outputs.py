"""Holds back a group's messages and barriers while the entries that they report are still being written.

The driver contract lets them go only "after the entries are written", and a log on a slow device finishes its writes
in a thread. Heartbeats are not held, because they say nothing about entries that are not flushed.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from raftish.core.barriers import BarrierResult
from raftish.core.messages import Heartbeat, HeartbeatResponse, Message
from raftish.core.outbox import Output


@dataclass(slots=True)
class PendingWrite:
    """One write, and what was produced from then until the next write. A barrier comes with its term."""

    is_done: bool = False
    messages: list[Message] = field(default_factory=list)
    barriers: list[tuple[int, BarrierResult]] = field(default_factory=list)


class HeldOutputs(deque[PendingWrite]):
    """The pending writes of one group, oldest first."""

    def exchange(self, output: Output, term: int, *, is_leader: bool) -> None:
        """Hold the output's messages and barriers behind the last write, and give it those whose writes are done."""
        last, messages = self[-1], output.messages
        output.messages = []
        for message in messages:
            (output if isinstance(message, Heartbeat | HeartbeatResponse) else last).messages.append(message)
        last.barriers += ((term, result) for result in output.barriers)
        output.barriers = []
        while self and self[0].is_done:
            write = self.popleft()
            output.messages += write.messages
            # A barrier succeeds only if the node leads from its start until it is reported.
            output.barriers += (
                result if is_leader and then == term else BarrierResult(context=result.context, index=None)
                for then, result in write.barriers
            )

    def abandon(self) -> list[BarrierResult]:
        """Drop everything, and return the barriers so that they can be failed."""
        barriers = [result for write in self for _, result in write.barriers]
        self.clear()
        return barriers
