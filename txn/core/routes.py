"""How a coordinator shard reaches the participants of its transactions."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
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


def still_needed(
    routes: Routes, joined: Scope, located: Sequence[int], answered: Iterable[tuple[int, int]]
) -> list[int]:
    """Return those of `joined`'s `located` successors that hold a partition outside the `answered` spans.

    A successor inherits what its ancestors answered. If each had to answer anew, frequent splits and merges could keep
    a transaction waiting for ever.
    """
    needed: set[int] = set()
    first = joined.first
    for begin, end in (*sorted(answered), (joined.last + 1, joined.last)):
        if first < begin and first <= joined.last:
            found = routes.locate(joined._replace(first=first, last=min(begin - 1, joined.last)))
            needed.update(located if found is None else found)
        first = max(first, end + 1)
    return [one for one in located if one in needed]
