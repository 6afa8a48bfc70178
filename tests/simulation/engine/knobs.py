"""Overrides internal storage sizes, so that rolls, checkpoints and snapshots happen every few records."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import fields, replace
from functools import partial
from typing import Any

from broker.app import cluster_node
from broker.metadata.topic import Rules
from storage.segment.layout import LogConfig
from txn.store import Options


@contextlib.contextmanager
def turned(knobs: Mapping[str, Any]) -> Iterator[None]:
    """Apply `knobs` to every broker that starts within the `with` block."""
    of_logs = {
        name: value for name, value in knobs.items() if name in {one.name for one in fields(LogConfig)}
    }
    of_store = {name: value for name, value in knobs.items() if name in {one.name for one in fields(Options)}}
    left = set(knobs) - set(of_logs) - set(of_store)
    if left:
        # Not an AssertionError, which would count as the detection of a planted fault.
        raise TypeError(f"unknown knobs: {left}")
    log_config, options = Rules.log_config, cluster_node.Options
    Rules.log_config = lambda self, config: replace(log_config(self, config), **of_logs)  # type: ignore[method-assign]
    cluster_node.Options = partial(options, **of_store)  # type: ignore[misc, assignment]
    try:
        yield
    finally:
        Rules.log_config = log_config  # type: ignore[method-assign]
        cluster_node.Options = options  # type: ignore[misc]
