"""How a coordinator shard reaches the participants of its transactions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from txn.messages import Scope, ToParticipant

LOST: Final = 0
"""In the result of `Routes.locate`: a range of which an unsafe recovery found no replica. It never answers."""


class Routes(Protocol):
    def locate(self, joined: Scope) -> Sequence[int] | None:
        """Return the participants that now hold what `joined` held: itself, or all of its successors.

        The result may be out of date. It is empty only if the topic is known to be deleted, and None while this node
        cannot tell.
        """
        ...

    def send(self, message: ToParticipant) -> None:
        """Send a message to the leader of the participant that it names; see `txn.messages.SendToParticipant`."""
        ...
