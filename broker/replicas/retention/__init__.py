"""Retention, compaction and tiered storage for a cluster node's replicas."""
