"""Random histories lose nothing, and the same checks find faults that are planted in the product."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import pytest

from storage.tiered.store import StoreError
from tests.simulation.tiered.campaign import Campaign
from tests.support.campaigns import campaign_size
from tests.support.fault_points import fault_point

SEEDS = campaign_size("SEALOG_TIERED_SEEDS", 2, soak=20)
STEPS = 8


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("size", [1, 3], ids=["one-node", "three-nodes"])
def test_a_random_history_loses_nothing(size: int, seed: int) -> None:
    Campaign(size, seed).run(STEPS)


PLANTED: dict[str, tuple[int, dict[str, Any]]] = {
    "a segment is uploaded before its transactions end": (
        1,
        {fault_point("tiering.is-resolved"): lambda log, extent: True},
    ),
    "an upload is not read back": (
        1,
        {fault_point("tiering.verify-upload"): lambda store, key, blocks: None},
    ),
    "local records are deleted before their upload": (
        1,
        {
            fault_point("tiering.deletable-below"): lambda log, record, number: log.last_stable_offset(
                number
            ),
            fault_point("tiering.uploaded-only"): lambda store, topic_id, offsets: dict(offsets),
        },
    ),
    "a manifest is committed whatever its version": (
        3,
        {fault_point("tiering.manifest-follows"): lambda known, request: True},
    ),
    "a sweep deletes all that its manifest does not list": (
        3,
        {fault_point("tiering.is-decided"): lambda manifest, key: True},
    ),
}


@pytest.mark.parametrize("fault", PLANTED)
def test_a_planted_fault_is_found(fault: str) -> None:
    size, replacements = PLANTED[fault]
    with ExitStack() as stack:
        for point, replacement in replacements.items():
            stack.enter_context(patch.object(*point, replacement))
        for seed in range(20):
            try:
                Campaign(size, seed).run(STEPS)
            except (AssertionError, StoreError):
                return
    pytest.fail("no history exposed the fault")
