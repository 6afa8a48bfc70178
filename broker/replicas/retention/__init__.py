"""Retention, compaction and tiered storage for a node's replicas."""
