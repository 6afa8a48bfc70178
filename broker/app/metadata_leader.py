"""What a node does as long as it leads the metadata.

    FOLLOWS -> WAITS (until all topics on record are known here) -> TAKES OVER -> SERVES -> FOLLOWS

A leadership is a life on the scheduler: all that was begun in it ends with it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from broker.controller.controller import Controller
from broker.replicas.raft.term_tasks import TermTasks
from storage.io.clock import Scheduler
from txn.store import MetaStore, StoreFailed

log = logging.getLogger("sealog")

POLL_MS: Final = 1


class MetadataLeader:
    """`make` takes over, which raises StoreFailed; `serve` when that is durable; `end` when the leadership is over."""

    def __init__(
        self,
        scheduler: Scheduler,
        *,
        knows_all: Callable[[MetaStore], bool],
        make: Callable[[MetaStore, int, TermTasks], Controller],
        serve: Callable[[Controller, TermTasks], None],
        end: Callable[[TermTasks], None],
    ) -> None:
        self._scheduler = scheduler
        self._knows_all = knows_all
        self._make = make
        self._serve = serve
        self._end = end
        self._term_tasks: TermTasks | None = None
        self.controller: Controller | None = None
        """From when it has taken over on; it serves when that is durable."""

    def lead(self, store: MetaStore, term: int) -> None:
        term_tasks = self._term_tasks = TermTasks(self._scheduler)
        term_tasks.release()
        self._lead_all(store, term, term_tasks)

    def _lead_all(self, store: MetaStore, term: int, term_tasks: TermTasks) -> None:
        """Once all topics that are on record are known here: what a transaction wrote to another one is gone."""
        if not (self._knows_all(store) and store.takes()):
            term_tasks.call_later(POLL_MS, self._lead_all, store, term, term_tasks)
            return
        try:
            controller = self._make(store, term, term_tasks)
        except StoreFailed as error:
            log.info("the metadata cannot be led: %s", error)
            term_tasks.end()
            self._term_tasks = None
            return
        self.controller = controller
        store.when_durable(
            controller.taken_over_lsn, lambda error: self._on_loaded(controller, term_tasks, error)
        )

    def _on_loaded(self, controller: Controller, term_tasks: TermTasks, error: Exception | None) -> None:
        if error is None and not term_tasks.is_over:
            self._serve(controller, term_tasks)

    def follow(self) -> None:
        if self._term_tasks is not None:
            self._end(self._term_tasks)
            self._term_tasks.end()
            self._term_tasks = self.controller = None
