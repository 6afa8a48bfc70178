"""Divides the process's open-file limit between connections, replicas and everything else."""

from __future__ import annotations

import contextlib
import logging
import resource
from typing import Final

from msgspec.structs import replace

from broker.config.broker_config import BrokerConfig

log = logging.getLogger("sealog")

BASE_FILES: Final = 32
"""For listeners, peers, the event loop and the node's own files."""
SPARE_SHARE: Final = 8
"""One in this many descriptors is kept for sealed segments and for short-lived files, such as those of a roll."""
SEALED_SHARE: Final = 32


def raise_open_file_limit() -> int:
    """Raise the open-file limit as far as possible, and return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        soft = hard
    return 1 << 30 if soft == resource.RLIM_INFINITY else soft


def fit_limits(config: BrokerConfig, open_files: int) -> BrokerConfig:
    """Lower `limits.connections` and `limits.replicas_per_node` until both fit. Neither has to go below half."""
    limits = config.limits
    shared = max(2, open_files - BASE_FILES - open_files // SPARE_SHARE)
    connections = min(limits.connections, max(shared // 2, shared - limits.replicas_per_node))
    replicas = min(limits.replicas_per_node, shared - connections)
    if connections < limits.connections or replicas < min(limits.replicas_per_node, limits.partitions):
        log.log(
            logging.WARNING if connections < limits.connections else logging.INFO,
            "the open-file limit of %d leaves room for %d connections and %d replicas; raise ulimit -n for more",
            open_files,
            connections,
            replicas,
        )
    return replace(config, limits=replace(limits, connections=connections, replicas_per_node=replicas))
