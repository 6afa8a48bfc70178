"""Overrides internal storage sizes, so that rolls, checkpoints and snapshots happen every few records.

The knob `short_waits` shortens the waits of joins, placement, snapshots and the scrubber, so that they end under load.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import fields, replace
from functools import partial
from typing import Any
from unittest.mock import patch

from broker.app import cluster_membership, consensus
from broker.controller import placement_driver, shard_ranges
from broker.metadata.placement import Policy
from broker.metadata.topic import Rules
from broker.replicas.integrity import scrubber
from broker.snapshots import pauses
from storage.segment.layout import LogConfig
from txn.store import Options

_POLICY = partial(Policy, leader_cooldown_ms=1_000, return_cooldown_ms=500)
_SHORT_WAITS = (
    (cluster_membership, "LISTEN_MS", 100),
    (shard_ranges, "SETTLE_MS", 500),
    (placement_driver, "PASS_INTERVAL_MS", 300),
    (placement_driver, "TRANSFER_TIMEOUT_MS", 1_500),
    (placement_driver, "Policy", _POLICY),
    (pauses, "REST_FACTOR", 1),
    (scrubber, "PAUSE_MS", 300),
)


@contextlib.contextmanager
def turned(knobs: Mapping[str, Any]) -> Iterator[None]:
    """Apply `knobs` to every broker that starts within the `with` block."""
    of_logs = {
        name: value for name, value in knobs.items() if name in {one.name for one in fields(LogConfig)}
    }
    of_store = {name: value for name, value in knobs.items() if name in {one.name for one in fields(Options)}}
    left = set(knobs) - set(of_logs) - set(of_store) - {"short_waits"}
    if left:
        # Not an AssertionError, which would count as the detection of a planted fault.
        raise TypeError(f"unknown knobs: {left}")
    log_config, options = Rules.log_config, consensus.Options
    Rules.log_config = lambda self, config: replace(log_config(self, config), **of_logs)  # type: ignore[method-assign]
    consensus.Options = partial(options, **of_store)  # type: ignore[misc, assignment]
    try:
        with contextlib.ExitStack() as patches:
            for module, name, value in _SHORT_WAITS if knobs.get("short_waits") else ():
                patches.enter_context(patch.object(module, name, value))
            yield
    finally:
        Rules.log_config = log_config  # type: ignore[method-assign]
        consensus.Options = options  # type: ignore[misc]
