"""A per-process pool of transactional ids for the sink's tasks.

The broker remembers every transactional id for days, so a Python worker reuses its ids instead of creating one per
task. An id must not be reused while its transaction waits for the batch's commit, because InitProducerId would abort
that transaction. Spark starts a batch only after the previous one is committed, so an id is free again for any later
batch of the same sink.
"""

from __future__ import annotations

import uuid
from typing import Final

from wire.admin.multi_producer import MEMBER_SEPARATOR

MAX_POOLED_IDS: Final = 256


class MemberIds:
    """Hands out transactional ids that start with the sink's name, so that they share its coordinator and its ACL."""

    def __init__(self) -> None:
        self._pool: list[tuple[str, int, str]] = []
        """Sink, batch id and transactional id of finished tasks."""

    def acquire(self, sink: str, batch: int) -> str:
        """Return an id that no other task is using."""
        for index, (used_sink, used_batch, transactional_id) in enumerate(self._pool):
            if used_sink == sink and used_batch < batch:
                del self._pool[index]
                return transactional_id
        return f"{sink}{MEMBER_SEPARATOR}{uuid.uuid4().hex}"

    def release(self, sink: str, batch: int, transactional_id: str) -> None:
        """Make the id of a successful task available to later batches of the sink."""
        self._pool.append((sink, batch, transactional_id))
        del self._pool[:-MAX_POOLED_IDS]
