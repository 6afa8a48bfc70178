"""Builds a node's ledger from the `[limits]` table and from the shares that operators have set."""

from __future__ import annotations

import logging
from typing import Final

from broker.config.broker_config import BrokerConfig
from broker.security.caller import ANONYMOUS, user_of
from broker.security.quotas import Quotas
from storage.io.clock import Scheduler
from txn.ledger import CLUSTER, WINDOWS_MS, Ledger, Policy, Resource

log = logging.getLogger("sealog")

NOT_LOGGED_IN: Final = "(not logged in)"
"""The owner of failed logins, and of the work for connections that have not authenticated yet."""
WARNING_INTERVAL_MS: Final = 60_000
"""Refusals of one resource are logged at most this often."""


def node_ledger(config: BrokerConfig, quotas: Quotas, scheduler: Scheduler) -> Ledger:
    """Return an empty ledger. Super users are exempt, and so are anonymous clients unless ACLs apply to them."""
    limits, security = config.limits, config.security
    totals = {one: getattr(limits, one) for one in Resource if hasattr(limits, one)}
    totals[Resource.FETCH_SESSIONS] = config.max_incremental_fetch_session_cache_slots
    shares = {one: max(1, total * limits.tenant_share_percent // 100) for one, total in totals.items()}
    # Each partition can have a range of its own, with a replica on every node.
    replicas = max(1, limits.replicas_per_node * limits.tenant_share_percent // 100)
    shares[Resource.PARTITIONS] = min(shares[Resource.PARTITIONS], replicas)
    shares[Resource.PRODUCER_IDS] = limits.producer_ids_per_principal
    shares[Resource.AUDIT_BYTES] = security.audit_bytes_per_s * WINDOWS_MS[Resource.AUDIT_BYTES] // 1_000
    exempt = {CLUSTER, *security.super_users}
    if ANONYMOUS in exempt or not security.authorization:
        exempt.add("")
    next_warning_ms: dict[Resource, int] = {}

    def own_share(resource: Resource, owner: str) -> int | None:
        return quotas.share(resource, user_of(owner))

    def warn(resource: Resource, owner: str, reason: str) -> None:
        now_ms = scheduler.monotonic_ms()
        if now_ms >= next_warning_ms.get(resource, now_ms):
            next_warning_ms[resource] = now_ms + WARNING_INTERVAL_MS
            log.warning("refusing %s: %s; see `sealog tenant list`", owner or ANONYMOUS, reason)

    policy = Policy(
        limits=totals,
        default_shares=shares,
        own_share=own_share,
        reserve_percent=limits.reserve_percent,
        exempt=exempt,
    )
    return Ledger(policy, scheduler.monotonic_ms, warn)
