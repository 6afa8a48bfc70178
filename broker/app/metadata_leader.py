"""Starts the controller when this node becomes the metadata leader, and stops it when the term ends.

The node waits until it has built all topics in the metadata, loads the controller, and serves once the load is durable.
All of the controller's work runs on a `TermTasks`, so it ends with the term.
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
    """Owns the controller of the current term.

    Args:
        knows_all: Returns whether this node has built every topic in the store.
        make: Loads the controller. Raises StoreFailed.
        serve: Called when the controller's first write is durable.
        end: Called when the term is over.
    """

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

    def lead(self, store: MetaStore, term: int) -> None:
        term_tasks = self._term_tasks = TermTasks(self._scheduler)
        self._lead_all(store, term, term_tasks)

    def _lead_all(self, store: MetaStore, term: int, term_tasks: TermTasks) -> None:
        """Wait for all topics and ranges first, because the controller decides by this node's view of them."""
        if not (self._knows_all(store) and store.takes()):
            term_tasks.call_later(POLL_MS, self._lead_all, store, term, term_tasks)
            return
        try:
            controller = self._make(store, term, term_tasks)
        except StoreFailed as error:
            log.info("cannot start the controller: %s", error)
            term_tasks.end()
            self._term_tasks = None
            return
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
            self._term_tasks = None
